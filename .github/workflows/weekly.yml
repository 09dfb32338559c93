# The slow suites that cover what CI does not: other kernels, other versions and new seeds.
name: Weekly
on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions: {}

jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        check: [e2e, encryption, engines, firewall, fresh-inputs, kernels, soak, upgrade]
    runs-on: ubuntu-24.04
    # The podman and Kubernetes tests need Debian 12 and create network namespaces.
    container:
      image: rust:1.95.0-bookworm
      # The disks of the test hosts need a file system that is not an overlay.
      options: --privileged --volume /var/tmp
    timeout-minutes: 180
    permissions:
      contents: read
    steps:
      # Actions are pinned to commits: a tag can be moved to other code.
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # Upgrades are tested from an earlier version.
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
          bash tests/release-check "$CHECK"
