# Pushing a `v…` tag publishes that version as a prerelease once the change tier has passed, and promotes
# it once the release tier has. The image and chart go to the repository owner's registry.
name: Release
on:
  push:
    tags: ["v*"]

permissions: {}

defaults:
  run:
    shell: bash

# Actions are pinned to commits: a tag can be moved to other code, which could sign as this workflow.
jobs:
  # Rejects a wrong tag within seconds.
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check the tag and the changelog
        run: |
          version=$(bash deploy/release/version)
          if [ "v$version" != "$GITHUB_REF_NAME" ]; then
            echo "the tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version: see \`make version\`" >&2
            exit 1
          fi
          bash deploy/release/notes "$version"

  change-tier:
    needs: plan
    uses: $/.github/workflows/ci.yml
    permissions:
      contents: read

  # The tier has many jobs, which would delay the prerelease by taking its runners.
  release-tier:
    needs: change-tier
    uses: $/.github/workflows/tier.yml
    with:
      tier: release
    permissions:
      contents: read

  advisories:
    needs: plan
    runs-on: ubuntu-24.04
    container: rust:1.100.1-bookworm
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      # cargo-deny comes from conda-forge.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
          generate-run-shell: false
      - name: Check for advisories
        run: bash .ci/run advisories

  # Builds the kubectl plugin, the only binary that runs on macOS. If this fails, the release lacks that plugin.
  macos:
    needs: plan
    continue-on-error: true
    outputs:
      directory: ${{ steps.result.outputs.directory }}
    runs-on: macos-15
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Build
        run: |
          rustup toolchain install 1.100.1 --profile minimal
          RUSTUP_TOOLCHAIN=1.100.1 bash deploy/release/macos.sh
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: macos
          path: target/macos/
          if-no-files-found: error
      - name: Offer the files to the build
        id: result
        run: echo directory=target/macos >>"$GITHUB_OUTPUT"

  build:
    needs: macos
    runs-on: ubuntu-24.04
    # The build is reproducible: the same commit in this image yields identical artifacts.
    container: rust:1.100.1-bookworm
    timeout-minutes: 240
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        if: needs.macos.outputs.directory != ''
        with:
          name: macos
          path: target/macos
      # mdBook comes from conda-forge.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
          generate-run-shell: false
      - name: Build
        env:
          MACOS_DIR: ${{ needs.macos.outputs.directory }}
          OWNER: ${{ github.repository_owner }}
          SOURCE: ${{ github.server_url }}/${{ github.repository }}
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          # Without the musl target, the build falls back to a plugin that starts more slowly. A
          # release must not do that.
          rustup target add {x86_64,aarch64}-unknown-linux-{gnu,musl}
          make release IMAGE="ghcr.io/${OWNER,,}/weft"
          bash deploy/release/notes "${GITHUB_REF_NAME#v}" >notes.md
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: release
          path: |
            target/release-*/
            notes.md
          if-no-files-found: error

  # This job and the following ones have permission to publish, so they run no code from the repository.
  publish:
    needs: [change-tier, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write # the release
      packages: write # image and chart
      id-token: write # keyless signing
      attestations: write # build provenance
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - name: Push image and chart
        id: push
        env:
          OWNER: ${{ github.repository_owner }}
        run: |
          version=${GITHUB_REF_NAME#v}
          registry=ghcr.io/${OWNER,,}
          cd "target/release-$version"
          sha256sum --check SHA256SUMS
          # cosign and the attestation read Docker's file too.
          skopeo login ghcr.io --authfile ~/.docker/config.json --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"

          # The Kubernetes manifest pins this digest, so the push must preserve it.
          skopeo copy --all --preserve-digests --digestfile digest --authfile ~/.docker/config.json \
            "oci-archive:weft-image-$version.tar" "docker://$registry/weft:$version"
          image=$(cat digest)
          rm digest
          grep --quiet --fixed-strings "$registry/weft:$version@$image" weft.yaml
          chart=$(helm push "weft-chart-$version.tgz" "oci://$registry/charts" 2>&1 |
            tee /dev/stderr | sed -n 's/^Digest: //p')
          [[ $chart == sha256:* ]]
          {
            echo "image=$image"
            echo "name=$registry/weft"
            echo "chart=$registry/charts/weft@$chart"
            echo "directory=$PWD"
          } >>"$GITHUB_OUTPUT"
      - name: Sign
        env:
          IMAGE: ${{ steps.push.outputs.name }}@${{ steps.push.outputs.image }}
          CHART: ${{ steps.push.outputs.chart }}
          DIRECTORY: ${{ steps.push.outputs.directory }}
        run: |
          cosign sign --yes "$IMAGE" "$CHART"
          cosign sign-blob --yes --bundle "$DIRECTORY/SHA256SUMS.sigstore.json" "$DIRECTORY/SHA256SUMS"
      # GitHub offers attestations only for public repositories and on some plans.
      - uses: actions/attest@59d89421af93a897026c735860bf21b6eb4f7b26 # v4.1.0
        if: ${{ !github.event.repository.private }}
        with:
          subject-checksums: ${{ steps.push.outputs.directory }}/SHA256SUMS
      - uses: actions/attest@59d89421af93a897026c735860bf21b6eb4f7b26 # v4.1.0
        if: ${{ !github.event.repository.private }}
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.image }}
          push-to-registry: true
          # A storage record would need an additional permission.
          create-storage-record: false
      - name: Create the prerelease
        env:
          DIRECTORY: ${{ steps.push.outputs.directory }}
        run: |
          files=("$DIRECTORY"/*)
          if ! published=$(gh release view "$GITHUB_REF_NAME" --json isDraft,assets --jq 'if .isDraft then 0 else .assets | length end'); then
            gh release create "$GITHUB_REF_NAME" --verify-tag --prerelease --title "weft ${GITHUB_REF_NAME#v}" \
              --notes-file notes.md "${files[@]}"
          elif ((published < ${#files[@]})); then
            # GitHub's web UI has created the release together with its tag.
            gh release upload --clobber "$GITHUB_REF_NAME" "${files[@]}"
            gh release edit "$GITHUB_REF_NAME" --draft=false --prerelease
          else
            echo "An earlier attempt has published this release."
          fi

  # A version with a suffix, such as -rc.1, stays a prerelease.
  promote:
    needs: [publish, release-tier, advisories]
    if: ${{ !contains(github.ref_name, '-') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: write
    outputs:
      latest: ${{ steps.promote.outputs.latest }}
    steps:
      - name: Promote the prerelease
        id: promote
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release edit "$GITHUB_REF_NAME" --prerelease=false
          # A fix for an older version must not become the latest release.
          latest=$(gh api --paginate "repos/$GH_REPO/releases" --jq '.[] | select(.draft or .prerelease | not) | .tag_name' |
            sort --version-sort | tail -n 1)
          gh release edit "$latest" --latest
          echo "latest=$latest" | tee -a "$GITHUB_OUTPUT"

  # GitHub Pages has the manual of the latest release. Each prerelease has its own as a file.
  book:
    needs: promote
    if: needs.promote.outputs.latest == github.ref_name
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
      - name: Unpack the book
        run: |
          mkdir book
          tar --extract --strip-components 1 --directory book --file target/release-*/weft-book-*.tar.gz
          test -s book/index.html
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with:
          # The deployment fails if an earlier attempt has left an artifact with the same name.
          name: github-pages-${{ github.run_attempt }}
          path: book
          # The manual links to files in .ci and .cargo.
          include-hidden-files: true
      - uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0
        id: deploy
        with:
          artifact_name: github-pages-${{ github.run_attempt }}
