//! A package needs a target. This one is an empty benchmark, because `cargo test` and `cargo build` compile no benchmarks.
