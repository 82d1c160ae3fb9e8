#!/usr/bin/env bash
# Installs the tools of the tests into ~/.cache/cairn (2.3 GB), and as root on Debian also system packages. Later runs reuse them.
# If this machine has no installer for a tool, the tests that need it are skipped.
# With the argument `rust`, it only installs nextest, and with `mdbook` only mdBook.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cache=$HOME/.cache/cairn
mkdir -p "$cache/bin"
cd "$cache"
PATH=$PATH:$cache/bin
has() { command -v "$@" >/dev/null; }
# Arguments: package, version, and the program if it has another name.
from_conda() { has micromamba && micromamba create -qy -p "$cache/$1" -c conda-forge "$1${2:+=$2}" && ln -sf "$cache/$1/bin/${3:-$1}" bin/; }

mdbook=0.5.2
if [ "${1:-}" != rust ] && [ "$(bin/mdbook --version 2>/dev/null)" != "mdbook v$mdbook" ]; then
    from_conda mdbook $mdbook ||
        cargo install --locked --debug --force --no-default-features --features search --root "$cache" mdbook@$mdbook
fi
[ "${1:-}" != mdbook ] || exit 0

has cargo-nextest || from_conda cargo-nextest || cargo install --locked --debug --root "$cache" cargo-nextest@0.9.143
[ "${1:-}" != rust ] || exit 0

missing=()
has nft || missing+=(nftables)
has ip || missing+=(iproute2)
has redis-cli || missing+=(redis-tools)
has shellcheck || missing+=(shellcheck)
has valgrind || missing+=(valgrind)
has "${CHROMIUM:-chromium}" chromium-browser google-chrome || missing+=(chromium fonts-dejavu-core)
if [ "$(id -u)" = 0 ] && has apt-get && { [ ${#missing[@]} -gt 0 ] || ! has promtool; }; then
    apt-get -qq update
    DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "${missing[@]}" >/dev/null
fi
# Installing the packages redis-server, prometheus and nginx would start services. redis-tools has the server under another name.
if ! has redis-server && has redis-check-rdb; then ln -sf "$(command -v redis-check-rdb)" bin/redis-server; fi
if ! has promtool && has apt-get && apt-get -qq download prometheus; then
    dpkg -x prometheus_*.deb prometheus
    rm prometheus_*.deb
    ln -sf "$cache"/prometheus/usr/bin/{prometheus,promtool} bin/
fi
if ! has nginx && has apt-get && apt-get -qq download nginx; then
    dpkg -x nginx_*.deb nginx
    rm nginx_*.deb
    ln -sf "$cache/nginx/usr/sbin/nginx" bin/
fi
if ! has actionlint && ! from_conda actionlint && has go; then
    GOBIN=$cache/bin go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
fi
has llama-server || from_conda llama.cpp '9222=cpu*' llama-server || echo "llama-server isn't installed, so its test will be skipped" >&2
if has npm; then
    npm install --loglevel error --prefer-offline --no-audit --no-fund --ignore-scripts --prefix "$cache/node" \
        oxlint@1.101.0 typescript@7.1.2 @grafana/schema@13.2.3
fi
if [ ! -x python/bin/uv ]; then
    python3 -m venv python
    python/bin/pip -q install uv==0.14.1
fi
python/bin/uv pip install -q --python python/bin/python -r "$here/requirements.txt"
