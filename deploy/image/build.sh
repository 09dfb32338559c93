#!/usr/bin/env bash
# Builds the binaries and writes the image to target/image/weft-{oci,docker}.tar.
# usage: deploy/image/build.sh [amd64|arm64]...
# The default is the host architecture. With both, weft-oci.tar is a multi-arch image, and
# weft-docker.tar contains only the first.
#   IMAGE_PROFILE=dist     release profile: 25% smaller, but very slow to build. Reproducible: the
#                          same source and toolchain give identical output in any directory
#   IMAGE_NAME=NAME:TAG    image name; default: localhost/weft:VERSION
#   OUT_DIR=DIR            output directory; default: target/image
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
profile=${IMAGE_PROFILE:-release}
host=$(rustc --print host-tuple)
# The commit appears in `agent version` and in the image metadata.
export WEFT_COMMIT=${WEFT_COMMIT-$(bash deploy/release/commit)}

triples=()
for arch in "$@"; do
    case $arch in
    amd64 | x86_64) triples+=(x86_64-unknown-linux-gnu) ;;
    arm64 | aarch64) triples+=(aarch64-unknown-linux-gnu) ;;
    *)
        echo "image: unsupported architecture \`$arch\`; use amd64, arm64 or both" >&2
        exit 1
        ;;
    esac
done
[ $# -gt 0 ] || triples=("$host")

# Check all targets first. Otherwise a missing tool for the last one would show after half an hour.
for triple in "${triples[@]}"; do
    [ "$triple" != "$host" ] || continue
    machine=${triple%%-*}
    bash tests/setup.sh "$machine"
    if [ ! -d "$(rustc --print sysroot)/lib/rustlib/$triple" ] &&
        ! rustup target add "$triple"; then
        echo "image: the target $triple is not installed, and rustup could not add it: use a" \
            "toolchain from https://rustup.rs, or build on a machine of that architecture" >&2
        exit 1
    fi
    # Set the linker for the musl target too, which the plugin uses.
    for environment in GNU MUSL; do
        name=CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_${environment}_LINKER
        export "$name=$machine-linux-gnu-gcc"
    done
done

# On a fresh machine, this creates the registry source directories that are remapped below.
cargo fetch --locked --quiet

flags=()
args=()
# Use the same options as `make programs`, to reuse its build artifacts.
packages=(--workspace)
if [ "$profile" = dist ]; then
    # Leave out features that only tests need.
    packages=(-p weft-agent)
    # Source paths embedded in the binaries must not reveal the build user or directory.
    remap=("$PWD=/weft")
    for registry in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/; do
        remap+=("${registry%/}=/crates")
    done
    # If the standard library's sources are installed (rust-src, for editors), the compiler embeds
    # their local path instead of /rustc/COMMIT.
    compiler=$(rustc -vV | sed -n 's/^commit-hash: //p')
    remap+=("$(rustc --print sysroot)/lib/rustlib/src/rust=/rustc/$compiler")
    plugin_flags=$(printf '"--remap-path-prefix=%s",' "${remap[@]}")
    # agent/build.rs packs relocations only in native builds. The linked C library must support them
    # (glibc 2.36); with an older one the binaries would not start, which is checked below. Linkers
    # that cannot pack arm64 relocations print a warning and leave them unpacked.
    agent_flags=$plugin_flags'"-Clink-arg=-Wl,-z,pack-relative-relocs"'
    # Added to the flags of .cargo/config.toml, for these builds only.
    rustflags_key() { echo "target.'cfg(all(target_os = \"linux\", target_env = \"$1\"))'.rustflags"; }
    flags=(--config "$(rustflags_key gnu)=[$agent_flags]" --config "$(rustflags_key musl)=[$plugin_flags]")
fi

for triple in "${triples[@]}"; do
    built=target/$triple/$profile
    cargo build --locked --profile "$profile" --target "$triple" "${flags[@]}" \
        "${packages[@]}" --bin agent
    CARGO_BUILD_TARGET=$triple bash cni-shim/build.sh "$profile" "$built/weft" "${flags[@]}"
    # These are not in the image, but a release needs them with the same linker and flags.
    if [ "$profile" = dist ]; then
        for package in weft-kubectl weft-driver; do
            cargo build --locked --profile dist --target "$triple" "${flags[@]}" -p "$package"
        done
    fi
    [ "$triple" != "$host" ] || "$built/agent" --version
    args+=(--bin-dir "$built")
done
cargo build --locked --quiet --release --workspace --bin weft-image
PATH=$PWD/target/$host/release:$PATH weft-image "${args[@]}" \
    --out-dir "${OUT_DIR:-target/image}" ${IMAGE_NAME:+--name "$IMAGE_NAME"}
