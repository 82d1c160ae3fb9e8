#!/bin/sh
# The compile step of the Containerfile. Creates the image's own files in /image.
set -eu

install -d /image/usr/bin
install -d -o 65532 -g 65532 /image/var/lib/cairn
if [ -n "$PROGRAM" ]; then
    install -m 755 "$PROGRAM" /image/usr/bin/cairn
    exit
fi

native=$(dpkg --print-architecture)
# buildah sets it only with --platform.
TARGETARCH=${TARGETARCH:-$native}
case $TARGETARCH in
    amd64) machine=x86_64 ;;
    arm64) machine=aarch64 ;;
    *) echo "build.sh: the platform linux/$TARGETARCH isn't supported; use linux/amd64 or linux/arm64" >&2; exit 1 ;;
esac
target=$machine-unknown-linux-gnu
if [ "$TARGETARCH" != "$native" ]; then
    apt-get update
    apt-get install -y --no-install-recommends "gcc-$(echo $machine | tr _ -)-linux-gnu" "libc6-dev-$TARGETARCH-cross"
    rustup target add "$target"
    # The variables that cargo and the crate `cc` read.
    export "CARGO_TARGET_$(echo "$target" | tr a-z- A-Z_)_LINKER=$machine-linux-gnu-gcc"
    export "CC_$(echo "$target" | tr - _)=$machine-linux-gnu-gcc"
fi
CARGO_PROFILE_RELEASE_STRIP=symbols cargo build --locked --release --package cairn --target "$target" --target-dir /target
install -m 755 "/target/$target/release/cairn" /image/usr/bin/cairn
