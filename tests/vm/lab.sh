#!/usr/bin/env bash
# Runs inside the VM, and checks pod-to-pod connectivity there.
# usage: lab.sh DIRECTORY [`agent lab` OPTION...]    DIRECTORY contains the agent and the plugin
set -euo pipefail
directory=$1
shift
# Preload the modules. Otherwise the kernel loads them one at a time while it applies the first
# ruleset, and starts over after each, which takes half a minute on an emulated CPU.
modprobe -a bridge veth vxlan nf_tables nft_ct nft_nat nft_chain_nat nft_masq
exec "$directory/agent" lab --check --nodes 2 "$@"
