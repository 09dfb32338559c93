#!/usr/bin/env bash
# Compiles the eBPF programs to fastpath.o, which is committed so that building weft needs no clang.
# usage: build.sh           format the sources, and rebuild the object
#        build.sh --check   fail if the object is outdated, or if formatting or lints are off
# The object depends on the versions of clang and of the headers, which are those of Debian 12. It
# does not depend on the path of the checkout.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Older verifiers lose track of values in the 32-bit instructions of -mcpu=v3. -g adds BTF, which
# has the types and the source lines.
target=(--target=bpfel -mcpu=v2 -O2 -g)
flags=("${target[@]}" -std=gnu17 -ffreestanding -fno-strict-aliasing -fdebug-compilation-dir=.
    -idirafter "/usr/include/$(gcc -print-multiarch)" -Wall -Wextra -Wshadow -Werror)

[ "${1:-}" = --check ] || clang-format-19 -i ./*.[ch]
for ipv6 in 0 1; do
    clang-19 "${flags[@]}" -DIPV6=$ipv6 -emit-llvm -c fastpath.c -o "$work/$ipv6.bc"
done
llvm-link-19 "$work/0.bc" "$work/1.bc" -o "$work/fastpath.bc"
clang-19 "${target[@]}" -Xclang -disable-llvm-passes -c "$work/fastpath.bc" -o "$work/fastpath.o"
# Removes DWARF, and keeps BTF.
llvm-strip-19 --strip-debug "$work/fastpath.o"

if [ "${1:-}" != --check ]; then
    cp "$work/fastpath.o" fastpath.o
    exit
fi
clang-format-19 --dry-run --Werror ./*.[ch]
# The static analyzer skips functions in included files, so it gets the programs' files directly.
mapfile -t programs < <(sed -n 's/^#include "\(.*\)"/\1/p' fastpath.c)
for ipv6 in 0 1; do
    clang-tidy-19 --quiet "${programs[@]}" -- "${flags[@]}" -DIPV6=$ipv6 -fno-caret-diagnostics
done
if ! cmp --quiet "$work/fastpath.o" fastpath.o; then
    echo "$PWD/fastpath.o does not match its sources: run \`make bpf\` on Debian 12" >&2
    exit 1
fi
