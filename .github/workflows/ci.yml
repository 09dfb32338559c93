# The change tier: the checks that every change must pass. CONTRIBUTING.md explains how to run them locally.
name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions: {}

defaults:
  run:
    shell: bash

# Actions are pinned to commits: a tag can be moved to other code.
jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        stage: [checks, lint, simulator, tests, kubernetes]
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100.1-bookworm
      # The tests create namespaces, load kernel modules, and leave orphans that PID 1 must reap. The disks
      # of their hosts need a file system that is not an overlay.
      options: >-
        --privileged --init --volume /var/tmp --volume /lib/modules:/lib/modules:ro
        --volume /proc/1/ns/net:/run/runner-netns
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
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
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            ~/.cache/weft
            target
          key: ${{ matrix.stage }}-1.100.1-${{ hashFiles('Cargo.lock', 'tests/kubernetes/build', 'tests/engines/install') }}
      - name: Prepare the container
        run: bash .ci/prepare-container
      - name: Run the stage
        env:
          STAGE: ${{ matrix.stage }}
        run: bash .ci/run "$STAGE"
      # A new advisory can fail this step even if the change is correct, so it does not stop a prerelease.
      - name: Check for advisories
        if: matrix.stage == 'checks' && github.ref_type != 'tag'
        run: bash .ci/run advisories

  # Builds the kubectl plugin, the only binary that runs on macOS. For a tag, the release workflow does that.
  macos:
    if: github.ref_type != 'tag'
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
