name: packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    # The oldest supported system: the program needs the C library of the host that built it, or a later one.
    runs-on: ubuntu-22.04
    timeout-minutes: 90
    env:
      CARGO_PROFILE_RELEASE_STRIP: symbols
      RUSTUP_TOOLCHAIN: "1.100.1"
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo build --locked --release
      - name: Check that the tag names the program's version
        run: target/release/cairn --version | grep -F "cairn ${GITHUB_REF_NAME#v} "
      - name: Build the packages
        run: |
          for kind in wheel deb image; do cargo xtask package "$kind" --program target/release/cairn; done
          image=cairn:${GITHUB_REF_NAME#v}
          buildah push "$image" "docker-archive:target/packages/cairn-image.tar:$image"
          helm package deploy/helm/cairn --destination target/packages
      - run: tests/deploy/packages.py --program target/release/cairn wheel
      - uses: actions/upload-artifact@v4
        with:
          name: cairn-${{ github.ref_name }}
          path: target/packages/cairn*
          if-no-files-found: error
