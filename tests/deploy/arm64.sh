#!/usr/bin/env bash
# Runs the tests of the core crates on arm64: cross-compiled with the Rust of Debian's testing release, executed by qemu. Needs root,
# mmdebstrap and the crates that an earlier build has downloaded. The first run takes 3 GB in ~/.cache/cairn/arm64; later ones reuse it.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
system=$HOME/.cache/cairn/arm64
packages=base-files,bash,coreutils,libc-bin,rustc,cargo,libstd-rust-dev:arm64,gcc,libc6-dev,gcc-aarch64-linux-gnu,libc6-dev-arm64-cross,qemu-user
if [ ! -x "$system/usr/bin/qemu-aarch64" ]; then
    rm -rf "$system"
    mmdebstrap --quiet --variant=extract --architectures=amd64,arm64 --include="$packages" \
        --aptopt='Acquire::Check-Valid-Until "false"' testing "$system"
    ln -sf gcc "$system/usr/bin/cc"
fi
mkdir -p "$system"/{source,target,proc} "$system/cargo/registry"

export root system registry=${CARGO_HOME:-$HOME/.cargo}/registry
exec unshare --mount bash -c '
    mount --bind "$root" "$system/source"
    mount --bind "$registry" "$system/cargo/registry"
    mount --bind /dev "$system/dev"
    mount -t proc proc "$system/proc"
    exec chroot "$system" env -i PATH=/usr/bin HOME=/tmp CARGO_HOME=/cargo CARGO_NET_OFFLINE=true CARGO_TARGET_DIR=/target \
        CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
        CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -L /usr/aarch64-linux-gnu" \
        cargo test --manifest-path /source/Cargo.toml --locked --profile quick --target aarch64-unknown-linux-gnu --no-fail-fast --lib \
        --tests -p cairn-blocks -p cairn-index -p cairn-ingest'
