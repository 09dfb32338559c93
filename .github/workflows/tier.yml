# Runs each suite of a tier (see tests/suites) as a job of its own.
name: Tier
on:
  workflow_call:
    inputs:
      tier: {type: string, required: true}

permissions: {}

defaults:
  run:
    shell: bash

# Actions are pinned to commits: a tag can be moved to other code.
jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: List the suites
        id: list
        env:
          TIER: ${{ inputs.tier }}
        run: |
          suites=$(bash tests/suite list "$TIER" | jq --raw-input --null-input --compact-output '[inputs | split(" ")[0]]')
          echo "suites=$suites" | tee -a "$GITHUB_OUTPUT"

  suite:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    # Timings on a shared runner are only information.
    continue-on-error: ${{ matrix.suite == 'bench-check' }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100.1-bookworm
      # The tests create namespaces, load kernel modules, and leave orphans that PID 1 must reap. The disks
      # of their hosts need a file system that is not an overlay.
      options: >-
        --privileged --init --volume /var/tmp --volume /lib/modules:/lib/modules:ro
        --volume /proc/1/ns/net:/run/runner-netns
    timeout-minutes: 300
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
      - name: Prepare the container
        run: bash .ci/prepare-container
      - name: Run the suite
        env:
          SUITE: ${{ matrix.suite }}
        run: bash tests/release-check "$SUITE"
