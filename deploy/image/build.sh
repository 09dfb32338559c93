#!/usr/bin/env bash
# Builds the programs of the image and writes it: target/image/weft-{oci,docker}.tar.
# usage: deploy/image/build.sh [amd64|arm64]...
# Without one, for machines like this. With both, weft-oci.tar is one image for both, and
# weft-docker.tar for the first.
#   IMAGE_PROFILE=dist     as in a release: smaller by a fifth, but that takes very long. And the same
#                          source and toolchain give the same bytes, in whatever directory
#   IMAGE_NAME=NAME:TAG    another name than localhost/weft:VERSION
#   OUT_DIR=DIR            another place
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
profile=${IMAGE_PROFILE:-release}
here=$(rustc --print host-tuple)
# `agent version` and the image name it.
export WEFT_COMMIT=${WEFT_COMMIT-$(bash deploy/release/commit)}

triples=()
for arch in "$@"; do
    case $arch in
    amd64 | x86_64) triples+=(x86_64-unknown-linux-gnu) ;;
    arm64 | aarch64) triples+=(aarch64-unknown-linux-gnu) ;;
    *)
        echo "image: there is none for \`$arch\`; take amd64, arm64 or both" >&2
        exit 1
        ;;
    esac
done
[ $# -gt 0 ] || triples=("$here")

# Before anything is built: what is missing for the last one would show after half an hour.
for triple in "${triples[@]}"; do
    [ "$triple" != "$here" ] || continue
    machine=${triple%%-*}
    bash tests/setup.sh "$machine"
    if [ ! -d "$(rustc --print sysroot)/lib/rustlib/$triple" ] &&
        ! rustup target add "$triple"; then
        echo "image: this toolchain has no $triple, and rustup has not added it: take a" \
            "toolchain of https://rustup.rs, or build on such a machine" >&2
        exit 1
    fi
    # Also for the plugin, which brings a C library of its own.
    for environment in GNU MUSL; do
        name=CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_${environment}_LINKER
        export "$name=$machine-linux-gnu-gcc"
    done
done

# On a new machine this makes the directories of sources that are looked for below.
cargo fetch --locked --quiet

flags=()
args=()
# As `make programs` does it, so that it takes over what is built.
packages=(--workspace)
if [ "$profile" = dist ]; then
    # Without features that only tests want.
    packages=(-p weft-agent)
    # What the programs say of their sources must not tell who built them where.
    remap=("$PWD=/weft")
    for registry in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/; do
        remap+=("${registry%/}=/crates")
    done
    # Where the sources of the standard library are installed, as for editors, the compiler names
    # these, and not what it was built from.
    compiler=$(rustc -vV | sed -n 's/^commit-hash: //p')
    remap+=("$(rustc --print sysroot)/lib/rustlib/src/rust=/rustc/$compiler")
    plugin=$(printf '"--remap-path-prefix=%s",' "${remap[@]}")
    # Packed relocations are 0.6 MB less. The C library that is linked in must know them
    # (glibc 2.36); with an older one the programs would not start, which is tried below.
    # Linkers that cannot pack those of arm64 say so, and leave them.
    list=$plugin'"-Clink-arg=-Wl,-z,pack-relative-relocs"'
    # Added to the flags of .cargo/config.toml, for these builds only.
    libc() { echo "target.'cfg(all(target_os = \"linux\", target_env = \"$1\"))'.rustflags"; }
    flags=(--config "$(libc gnu)=[$list]" --config "$(libc musl)=[$plugin]")
fi

for triple in "${triples[@]}"; do
    built=target/$triple/$profile
    how=(build) link=()
    # Folding identical functions saves 0.2 MB. It needs lld, which Rust uses for this target.
    if [ "$profile $triple $here" = "dist x86_64-unknown-linux-gnu x86_64-unknown-linux-gnu" ]; then
        how=(rustc) link=(-- "-Clink-arg=-Wl,--icf=all")
    fi
    cargo "${how[@]}" --locked --profile "$profile" --target "$triple" "${flags[@]}" \
        "${packages[@]}" --bin agent "${link[@]}"
    CARGO_BUILD_TARGET=$triple bash cni-shim/build.sh "$profile" "$built/weft" "${flags[@]}"
    [ "$triple" != "$here" ] || "$built/agent" --version
    args+=(--bin-dir "$built")
done
cargo build --locked --quiet --release --workspace --bin weft-image
PATH=$PWD/target/$here/release:$PATH weft-image "${args[@]}" \
    --out-dir "${OUT_DIR:-target/image}" ${IMAGE_NAME:+--name "$IMAGE_NAME"}
