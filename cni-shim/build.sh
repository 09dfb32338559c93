#!/usr/bin/env bash
# Builds the CNI plugin as it is shipped, and copies it to FILE.
# usage: cni-shim/build.sh PROFILE FILE [CARGO OPTION...]
# Set CARGO_BUILD_TARGET to cross-compile.
#
# The plugin starts once for every attach, so it is linked with musl. At startup, glibc queries the
# CPU about 40 times (CPUID), and in a VM each query traps into the hypervisor. That takes 0.4 ms of
# a 0.7 ms startup. musl makes no such queries.
set -euo pipefail
profile=$1 file=$2
shift 2
gnu=${CARGO_BUILD_TARGET:-$(rustc --print host-tuple)}
target=${gnu%-gnu}-musl
if [ ! -d "$(rustc --print sysroot)/lib/rustlib/$target" ] &&
    ! timeout 120 rustup target add "$target" >/dev/null 2>&1; then
    echo "cni-shim: the target $target is not installed; falling back to glibc, so the plugin will start more slowly" >&2
    target=$gnu
fi
# Every page of the binary adds to its startup time.
export CARGO_PROFILE_RELEASE_LTO=fat
cargo build --locked --profile "$profile" --target "$target" "$@" -p weft-cni-shim --bin weft
# Do not overwrite FILE in place: it may be a hard link to one of cargo's files. Without musl, it may
# be cargo's output itself. Leave an identical FILE alone, because running tests may use it.
built=target/$target/$profile/weft
[ "$built" = "$file" ] || cmp --silent "$built" "$file" || cp --remove-destination "$built" "$file"
