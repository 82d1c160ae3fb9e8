#!/usr/bin/env bash
# Runs the tests of the core crates on arm64: cross-compiled with the project's Rust, executed by qemu. Usage: arm64.sh [PACKAGE]...
# Needs rustup, and Debian's packages gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

target=aarch64-unknown-linux-gnu
[ $# -gt 0 ] || set -- cairn-blocks cairn-index cairn-ingest
for program in aarch64-linux-gnu-gcc qemu-aarch64; do
    if ! command -v "$program" >/dev/null; then
        echo "arm64.sh: $program is missing; install gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user" >&2
        exit 1
    fi
done
[ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target"

export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -L /usr/aarch64-linux-gnu"
exec cargo test --locked --profile quick --target "$target" --no-fail-fast --lib --tests "${@/#/--package=}"
