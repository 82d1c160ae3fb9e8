#!/usr/bin/env bash
# A RUSTC_WRAPPER that compiles test programs without optimisation, in a third of the time. Cargo has no setting for that.
# The libraries that they link and the program `cairn` stay as the profile says, and so do tests that compute much by themselves.
case "${CARGO_PKG_NAME:-}/${CARGO_CRATE_NAME:-}" in
cairn-fleet/it | cairn-index/it | cairn-ingest/it | cairn-replay/it | cairn-sim/it | cairn-survey/it | cairn-tier/it) ;;
*) [[ " $* " != *" --test "* ]] || exec "$@" -C opt-level=0 -C debug-assertions=off ;;
esac
exec "$@"
