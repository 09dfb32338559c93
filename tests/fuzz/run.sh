#!/usr/bin/env bash
# Runs fuzz targets under libFuzzer: run.sh TARGET SECONDS, or run.sh all SECONDS.
# The generated corpus goes to target/fuzz/corpus. With MINIMISE=1, a small subset that provides
# most of the coverage is saved in tests/fuzz/corpus.
# This works with stable Rust, because the instrumentation flags belong to LLVM, not to rustc.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
target=${1:?target, or all} seconds=${2:-60}
triple=$(rustc --print host-tuple)
coverage="-Cpasses=sancov-module"
for flag in level=4 inline-8bit-counters pc-table trace-compares; do
    coverage+=" -Cllvm-args=-sanitizer-coverage-$flag"
done
# CARGO_ENCODED_RUSTFLAGS would override both RUSTFLAGS and .cargo/config.toml.
unset CARGO_ENCODED_RUSTFLAGS
RUSTFLAGS="--cfg fuzzing --cfg getrandom_backend=\"linux_getrandom\" $coverage" \
    cargo build --locked --quiet --profile fuzz --target "$triple" --target-dir target/fuzz \
    -p weft-fuzz --features libfuzzer --bin libfuzzer
program=$PWD/target/fuzz/$triple/fuzz/libfuzzer
names=$target
[ "$target" != all ] || names=$(sed -n 's/^.*target("\([a-z_]*\)",.*/\1/p' tests/fuzz/src/targets/mod.rs)
failed=0
for name in $names; do
    generated=target/fuzz/corpus/$name saved=tests/fuzz/corpus/$name
    mkdir -p "$generated" target/fuzz/failures
    inputs=("$generated")
    [ ! -d "$saved" ] || inputs+=("$saved")
    echo "== $name"
    FUZZ_TARGET=$name FUZZ_SEEDS_TO=$generated "$program" "${inputs[@]}" \
        -max_total_time="$seconds" -max_len="${MAX_LEN:-4096}" -timeout=10 -rss_limit_mb=1024 \
        -malloc_limit_mb=256 -print_final_stats=0 -verbosity="${VERBOSITY:-0}" \
        -artifact_prefix="target/fuzz/failures/$name-" || failed=1
    if [ -n "${MINIMISE:-}" ]; then
        fresh=$(mktemp -d)
        FUZZ_TARGET=$name "$program" -set_cover_merge=1 -use_counters=0 -verbosity=0 \
            -max_len=1024 "$fresh" "${inputs[@]}" 2>/dev/null || failed=1
        mkdir -p "$saved"
        # Inputs that are not named by their hash are regression cases, and are kept.
        find "$saved" -type f -regextype posix-extended -regex '.*/[0-9a-f]{40}' -delete
        find "$fresh" -type f | sort | head -n "${KEEP:-64}" | xargs -r cp -t "$saved"
        rm -rf "$fresh"
    fi
    echo "   generated $(find "$generated" -type f | wc -l), saved $(find "$saved" -type f 2>/dev/null | wc -l)"
done
exit $failed
