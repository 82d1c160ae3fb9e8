#!/usr/bin/env bash
# The RUSTC_WRAPPER of `cargo xtask`, for what a Cargo profile can't express. Cargo reuses what it has built with or without the wrapper.
flags=()

# Test programs compile without optimisation in a third of the time. The libraries that they link and the program `cairn` stay as the
# profile says, and so do tests that compute much by themselves.
case "${CARGO_PKG_NAME:-}/${CARGO_CRATE_NAME:-}" in
cairn-fleet/it | cairn-index/it | cairn-ingest/it | cairn-misses/it | cairn-replay/it | cairn-sim/it | cairn-survey/it | cairn-retention/it | cairn-tier/it) ;;
*) [[ " $* " != *" --test "* ]] || flags+=(-C opt-level=0 -C debug-assertions=off) ;;
esac

# `cargo xtask test` and `run` compile incrementally. `cargo install` and CI use the same profile, but would only pay for the cache.
case "${CARGO_PKG_NAME:-}" in
# Code that runs for each block needs inlining across crates, which incremental compilation limits.
cairn-blocks | cairn-index | cairn-ingest | cairn-numbers) ;;
cairn*)
    if [[ -n ${CAIRN_INCREMENTAL_DIR:-} && " $* " != *" incremental="* ]]; then
        flags+=(-C "incremental=$CAIRN_INCREMENTAL_DIR" -C codegen-units=256)
        # Without `lto=off`, rustc inlines across the codegen units of a crate. Simulations spend their time in these crates.
        [[ " $* " != *" opt-level=3 "* ]] || set -- "${@/#lto=off/embed-bitcode=no}"
    fi
    ;;
esac
exec "$@" "${flags[@]}"
