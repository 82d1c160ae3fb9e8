#!/usr/bin/env bash
# Installs the routers that long tests compare Cairn with into $CAIRN_PEERS_DIR (default: ~/.cache/cairn/routers), 200 MB.
# tests/setup.sh has to run first. Later runs reuse the installation.
set -euo pipefail

uv=$HOME/.cache/cairn/python/bin/uv
dir=${CAIRN_PEERS_DIR:-$HOME/.cache/cairn/routers}

[ -x "$uv" ] || { echo "setup_routers.sh: $uv is missing; run tests/setup.sh first" >&2; exit 1; }
for package in sglang-router==0.3.2 vllm-router==0.2.0; do
    venv=$dir/${package%%=*}
    [ -x "$venv/bin/python" ] || "$uv" venv -q --python python3 "$venv"
    "$uv" pip install -q --python "$venv/bin/python" --only-binary :all: "$package" aiohttp
done
echo "sglang-router and vllm-router are installed in $dir"
