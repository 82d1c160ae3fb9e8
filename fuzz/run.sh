#!/usr/bin/env bash
# Builds the fuzz targets and runs the named ones, or all, one after the other: fuzz/run.sh [TARGET...]
# MINUTES sets the time for each; the default is 10.
set -euo pipefail
built=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "$0")/../target}")
cd "$(dirname "$0")"
export CARGO_TARGET_DIR=$built

[ $# -gt 0 ] || set -- $(basename -s .rs fuzz_targets/*.rs)
# `--workspace` keeps the features of dependencies as in other builds.
RUSTC_WORKSPACE_WRAPPER=$PWD/instrument.sh cargo build --profile quick --workspace --features cairn-fuzz/libfuzzer "${@/#/--bin=}"
for target in "$@"; do
    echo "==> $target"
    # libFuzzer writes new inputs to the first folder, and a failing one next to it.
    mkdir -p "$built/fuzz/$target"
    "$built/quick/$target" -dict=words.dict -max_len=16384 -rss_limit_mb=1024 -timeout=10 -print_final_stats=1 \
        -max_total_time=$((${MINUTES:-10} * 60)) -artifact_prefix="$built/fuzz/$target-" \
        "$built/fuzz/$target" "seeds/$target"
done
