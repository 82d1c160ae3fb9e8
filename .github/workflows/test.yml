name: test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 2 * * 0"
  # Start this before each release: it runs the soak.
  workflow_dispatch:
    inputs:
      parts:
        description: Parts of the soak, separated by spaces; empty for all

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100.1"

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v5
        with:
          # The releases are built from their commits.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile default
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: sudo apt-get update && sudo apt-get install -y libnuma1 redis-tools shellcheck valgrind
      # The runner has Helm. The cache is saved before the tests run, so that a failed test doesn't cost another build of the releases.
      - id: fixtures
        uses: actions/cache/restore@v4
        with:
          path: ~/.cache/cairn-fixtures
          key: fixtures-ubuntu-24.04-${{ hashFiles('tests/fixtures/*.py', 'tests/fixtures/*.sh', 'tests/fixtures/*.sha256') }}
      - run: tests/fixtures/setup.sh >> "$GITHUB_ENV"
      - if: steps.fixtures.outputs.cache-hit != 'true'
        uses: actions/cache/save@v4
        with:
          path: ~/.cache/cairn-fixtures
          key: ${{ steps.fixtures.outputs.cache-primary-key }}
      - run: cargo xtask verify
      - name: Tests that need root for network namespaces
        if: ${{ !cancelled() }}
        env:
          CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER: sudo --preserve-env
        run: cargo xtask test -- --ignored needs_netns
      - if: github.event_name == 'workflow_dispatch'
        env:
          PARTS: ${{ inputs.parts }}
        run: |
          python -m venv target/peers-venv/sglang-router
          target/peers-venv/sglang-router/bin/pip install --only-binary :all: sglang-router==0.3.2 aiohttp
          xargs cargo xtask soak <<< "$PARTS"
      - if: always() && github.event_name == 'workflow_dispatch'
        uses: actions/upload-artifact@v4
        with:
          name: soak
          path: tests/soak*.txt

  # What a newcomer types, on a machine without nextest or fixtures.
  newcomer:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        command: [cargo xtask test, cargo test --workspace]
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: ${{ matrix.command }}

  # With the whole day of the memory test, the soak would exceed the time limit of a job.
  memory:
    if: github.event_name == 'workflow_dispatch' && inputs.parts == ''
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo xtask soak --full memory

  newest-vllm:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: sudo apt-get update && sudo apt-get install -y libnuma1
      - run: tests/real/newest.sh

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --locked --workspace

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo deny check advisories

  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo test --locked --profile quick -p cairn-blocks -p cairn-index -p cairn-ingest -- --test-threads 1
