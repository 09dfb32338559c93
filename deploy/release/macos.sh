#!/usr/bin/env bash
# On macOS, builds the kubectl plugin for both architectures, as target/macos/ARCH/kubectl-weft.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
for entry in amd64=x86_64-apple-darwin arm64=aarch64-apple-darwin; do
    directory=target/macos/${entry%=*} triple=${entry#*=}
    rustup target add "$triple"
    cargo build --locked --profile dist --target "$triple" -p weft-kubectl
    mkdir -p "$directory"
    cp "target/$triple/dist/kubectl-weft" "$directory"
done
"target/$(rustc --print host-tuple)/dist/kubectl-weft" version --client
