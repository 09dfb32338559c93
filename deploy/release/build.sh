#!/usr/bin/env bash
# Builds all release artifacts: `make release`.
# The build is reproducible: the same commit and toolchain give identical output in any directory.
#   ARCH="amd64 arm64"         target architectures; default: both
#   IMAGE=ghcr.io/OWNER/weft   where the image will be pulled from
#   SOURCE=https://github.com/OWNER/weft   the repository URL, for links to the docs
#   MACOS_DIR=DIR              the kubectl plugin as built on macOS, in DIR/ARCH/kubectl-weft
#   OUT_DIR=DIR                output directory; default: target/release-VERSION
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
version=$(bash deploy/release/version)
out=${OUT_DIR:-target/release-$version}
read -ra machines <<<"${ARCH:-amd64 arm64}"
# All timestamps in the artifacts are the commit date.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || echo 0)}
export SOURCE_DATE_EPOCH
# The book comes first, so that a broken link fails the release before the long build.
bash docs/book/build
rm -rf "$out"
mkdir -p "$out"

echo "release: optimizing the binaries for size takes half an hour per architecture on two cores"
image=$(mktemp -d)
trap 'rm -rf "$image"' EXIT
IMAGE_PROFILE=dist IMAGE_NAME=${IMAGE:-localhost/weft}:$version OUT_DIR=$image \
    bash deploy/image/build.sh "${machines[@]}"
cp "$image/weft-oci.tar" "$out/weft-image-$version.tar"

programs=()
for machine in "${machines[@]}"; do
    case $machine in
    amd64) triple=x86_64-unknown-linux-gnu ;;
    arm64) triple=aarch64-unknown-linux-gnu ;;
    esac
    programs+=("$machine=target/$triple/dist")
done
# Linked components that are not crates. The plugin's musl comes with the Rust standard library.
linked=("rust-std=$(rustc --version | cut -d' ' -f2)"
    "glibc=$(gcc -E -dM -include features.h - </dev/null |
        awk '/ __GLIBC__ /{ a = $3 } / __GLIBC_MINOR__ /{ b = $3 } END { print a "." b }')")
cargo build --locked --quiet --release --workspace --bin weft-bom
metadata=$(mktemp)
trap 'rm -rf "$image" "$metadata"' EXIT
cargo metadata --locked --format-version 1 --filter-platform x86_64-unknown-linux-gnu \
    --filter-platform x86_64-unknown-linux-musl >"$metadata"
PATH=$PWD/target/$(rustc --print host-tuple)/release:$PATH
weft-bom Cargo.lock "${linked[@]}" <"$metadata" >"$out/weft-$version.cdx.json"
weft-bom --licences <"$metadata" >"$out/weft-$version-licences.txt"
print_license() { # NAME FILE...: for a linked non-crate component, whose license must also be shipped
    printf '\n%s\n\n%s:\n\n' "$(printf '=%.0s' {1..80})" "$1"
    shift
    cat "$@" || echo "release: this license text is missing from the release" >&2
}
html_to_text() { # FILE
    sed "s/<[^>]*>//g; s/&#34;/\"/g; s/&#39;/'/g; s/&#60;/</g; s/&#62;/>/g; s/&#38;/\&/g" "$1"
}
{
    print_license "the GNU C library" /usr/share/doc/libc6-dev/copyright /usr/share/common-licenses/LGPL-2.1
    print_license musl deploy/release/musl.txt
    print_license "the Rust standard library" \
        <(html_to_text "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html")
} >>"$out/weft-$version-licences.txt"
IMAGE=${IMAGE:-} BOOK_DIR=target/book bash deploy/release/pack.sh "$out" "${programs[@]}"
ls -l "$out"
