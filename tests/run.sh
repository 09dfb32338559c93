#!/usr/bin/env bash
# Runs all tests when nextest is not installed: run.sh 'cargo test …' [NAME…]
# Prints one line per test, and the output of failed tests. The full output, including the
# measurements of passing tests, is in target/weft-tests.log.
set -euo pipefail
cargo=$1 log=target/weft-tests.log
shift
mkdir -p target

# All tests of a binary share one process, which needs more than the default 1,024 open files.
ulimit -Sn "$(ulimit -Hn)"

hide_passing_output() {
    sed --unbuffered -E '/^successes:$/,/^failures:$|^test result: / { /^failures:$|^test result: /!d }'
}
$cargo --no-fail-fast -- --test-threads 4 --show-output "$@" 2>&1 | tee "$log" | hide_passing_output
