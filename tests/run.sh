#!/usr/bin/env bash
# All tests, where there is no nextest: run.sh 'cargo test …' [NAME…]
# Each test gets a line. What it prints is shown if it fails; what all of them print, figures of those
# that pass as well, is in target/weft-tests.log.
set -euo pipefail
cargo=$1 said=target/weft-tests.log
shift
mkdir -p target

# One process has all tests of a program, and more files open than the usual 1,024.
ulimit -Sn "$(ulimit -Hn)"

short() {
    awk '/^successes:$/ { hidden = 1 } /^failures:$|^test result: / { hidden = 0 }
        !hidden { print; fflush() }'
}
$cargo --no-fail-fast -- --test-threads 4 --show-output "$@" 2>&1 | tee "$said" | short
