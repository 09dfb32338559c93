#!/usr/bin/env bash
# Mutation testing: applies each patch in this directory and checks that the simulator detects the
# injected bug. A surviving mutant is a gap in the simulator.
#   tests/mutants/run.sh [NAME…]    MUTANT_SECONDS=120 per mutant, MUTANT_NODES=5
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
seconds=${MUTANT_SECONDS:-120}
# Reuse the dependencies that `make sim` and `make test` have built.
export CARGO_TARGET_DIR=${MUTANT_TARGET:-$root/target}
# Use a fixed path, so that only patched crates are rebuilt. It is outside the checkout, whose cargo
# configuration would otherwise apply twice.
copy=${TMPDIR:-/tmp}/weft-mutants-$(cksum <<<"$root" | cut -d' ' -f1)
logs=$CARGO_TARGET_DIR/mutants
remove_worktree() { git -C "$root" worktree remove --force "$copy" 2>/dev/null || rm -rf "$copy"; }
trap remove_worktree EXIT

mkdir -p "$logs"
remove_worktree
git -C "$root" worktree prune
git -C "$root" worktree add --quiet --detach "$copy" HEAD
cd "$copy"

# Builds the simulator and prints the test binary's path. weft's crates are unoptimized, because
# build time dominates, except for two that no mutant changes and that the simulator uses heavily.
# The number of codegen units differs from `make test-quick`, so that cargo never reuses a mutant there.
build() {
    cargo --config .cargo/quick.toml --config profile.release.codegen-units=128 \
        --config profile.release.package.weft-proto.opt-level=1 \
        --config profile.release.package.weft-dataplane.opt-level=1 \
        test --release --locked --quiet -p weft-sim --lib --no-run --message-format=json-render-diagnostics \
        2>"$logs/build.log" | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' | tail -1
}

# Runs fresh seeds until the first failure, without shrinking it. If a mutant needs too many
# coincidences to be found that way, the first line of its patch says "a stored schedule", and
# the saved regression schedules run too.
simulate() {
    local fresh=1
    ! head -1 "$here/${3:-}.patch" 2>/dev/null | grep -q 'a stored schedule' || fresh=
    SIM_SECONDS=$seconds SIM_NODES=${MUTANT_NODES:-5} SIM_FROM=1 SIM_FRESH=$fresh SIM_FIRST=1 \
        "$1" --ignored --exact --nocapture tests::sim >"$2" 2>&1
}

control=$(build) && [ -n "$control" ] || { cat "$logs/build.log"; exit 1; }
# Control run: the unmodified code must pass.
simulate "$control" "$logs/control.log" || {
    grep -m1 -A1 '^FAILED' "$logs/control.log"
    echo "the simulator fails without any mutant applied"
    exit 1
}

names=("$@")
[ ${#names[@]} -gt 0 ] || mapfile -t names < <(cd "$here" && ls ./*.patch | sed 's|^\./||; s|\.patch$||')
survivors=()
for name in "${names[@]}"; do
    git checkout --quiet .
    git apply "$here/$name.patch"
    program=$(build) && [ -n "$program" ] || {
        cat "$logs/build.log"
        echo "$name does not build"
        exit 1
    }
    start=$SECONDS
    if simulate "$program" "$logs/$name.log" "$name"; then
        survivors+=("$name")
        ran=$(sed -n 's/^\([0-9]*\) schedules in .*/\1/p' "$logs/$name.log")
        printf '%-32s SURVIVED %s s, %s schedules\n' "$name" "$seconds" "$ran"
    else
        why=$(grep -m1 -A1 '^FAILED' "$logs/$name.log" | tail -1 | sed 's/^ *//' | cut -c1-110)
        # A build or tool failure does not count as detection.
        [ -n "$why" ] || { tail -20 "$logs/$name.log"; exit 1; }
        printf '%-32s killed after %3s s: %s\n' "$name" $((SECONDS - start)) "$why"
    fi
done
echo "${#names[@]} mutants, ${#survivors[@]} survived"
[ ${#survivors[@]} -eq 0 ]
