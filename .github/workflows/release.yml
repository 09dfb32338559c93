# Pushing a `v…` tag publishes that version. The image and chart go to the repository owner's
# registry.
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
  # Rejects a wrong tag within seconds, and lists the release checks.
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    outputs:
      checks: ${{ steps.list.outputs.checks }}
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
      - name: List the checks
        id: list
        run: |
          checks=$(bash tests/release-check --list | jq --raw-input . | jq --slurp --compact-output '. + ["ci", "advisories"] | unique')
          echo "checks=$checks" >>"$GITHUB_OUTPUT"

  # One job per check, because together they exceed GitHub's limit of six hours for a job.
  check:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.plan.outputs.checks) }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95.0-bookworm
      # The disks of the test hosts need a file system that is not an overlay.
      options: --privileged --volume /var/tmp
    timeout-minutes: 360
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # Upgrades are tested from earlier commits.
          fetch-depth: 0
      # Kubernetes, Compose, podman 5 and Nomad come from conda-forge.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
          generate-run-shell: false
      - env:
          CHECK: ${{ matrix.check }}
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          case $CHECK in
          ci) bash .ci/run ;;
          advisories)
            # This stage installs cargo-deny.
            bash .ci/run checks
            PATH=$PATH:~/.cache/weft/cargo-deny/bin make advisories
            ;;
          *) make release-check ARGS="$CHECK" ;;
          esac

  # Builds the kubectl plugin, the only binary that runs on macOS.
  macos:
    needs: plan
    runs-on: macos-15
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: |
          rustup toolchain install 1.95.0 --profile minimal
          RUSTUP_TOOLCHAIN=1.95.0 bash deploy/release/macos.sh
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: macos
          path: target/macos/
          if-no-files-found: error

  build:
    needs: macos
    runs-on: ubuntu-24.04
    # The build is reproducible: the same commit in this image yields identical artifacts.
    container: rust:1.95.0-bookworm
    timeout-minutes: 240
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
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
          MACOS_DIR: target/macos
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

  # This job has permission to publish, so it runs no code from the repository.
  publish:
    needs: [check, build]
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
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"

          # The Kubernetes manifest pins this digest, so the push must preserve it.
          skopeo copy --all --preserve-digests --digestfile digest --authfile ~/.docker/config.json \
            "oci-archive:weft-image-$version.tar" "docker://$registry/weft:$version"
          image=$(cat digest)
          rm digest
          grep --quiet --fixed-strings "$registry/weft:$version@$image" weft.yaml
          chart=$(helm push "weft-chart-$version.tgz" "oci://$registry/charts" 2>&1 |
            tee /dev/stderr | sed -n 's/^Digest: //p')

          cosign sign --yes "$registry/weft@$image" "$registry/charts/weft@$chart"
          cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
          echo "image=$image" >>"$GITHUB_OUTPUT"
          echo "name=$registry/weft" >>"$GITHUB_OUTPUT"
          echo "directory=$PWD" >>"$GITHUB_OUTPUT"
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
      - name: Create the release
        env:
          DIRECTORY: ${{ steps.push.outputs.directory }}
        run: |
          # GitHub's web UI creates the release together with its tag.
          if gh release view "$GITHUB_REF_NAME" &>/dev/null; then
            exec gh release upload --clobber "$GITHUB_REF_NAME" "$DIRECTORY"/*
          fi
          kind=()
          [[ $GITHUB_REF_NAME != *-* ]] || kind=(--prerelease)
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "weft ${GITHUB_REF_NAME#v}" \
            --notes-file notes.md "${kind[@]}" "$DIRECTORY"/*
