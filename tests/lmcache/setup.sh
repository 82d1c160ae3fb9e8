#!/usr/bin/env bash
# Installs each tested release of LMCache into a directory of its own under $CAIRN_LMCACHE_DIR (default: ~/.cache/cairn/lmcache).
# They use Python and torch of vLLM's installation, so tests/real/setup.sh has to run first. Later runs reuse the installation.
set -euo pipefail

vllm=${CAIRN_VLLM_DIR:-$HOME/.cache/cairn/vllm}
dir=${CAIRN_LMCACHE_DIR:-$HOME/.cache/cairn/lmcache}
wanted=$(cksum < "${BASH_SOURCE[0]}")

[ -f "$vllm/ready" ] || { echo "setup.sh: vLLM isn't installed in $vllm; run tests/real/setup.sh first" >&2; exit 1; }

# Leaves out LMCache's dependencies on CUDA, and those that vLLM has installed.
install() {
    "$vllm/boot/bin/uv" pip install -q --python "$vllm/venv/bin/python" --no-deps --target "$dir/$1" "${@:2}"
}

if [ ! -f "$dir/ready" ] || [ "$(cat "$dir/ready")" != "$wanted" ]; then
    install 0.5.6 lmcache==0.5.6
    install 0.5.7 lmcache==0.5.7.post1
    install dependencies redis==8.2.1 valkey-glide-sync==2.6.0 aiofile aiofiles awscrt caio nvtx \
        "opentelemetry-exporter-prometheus<=0.61b0" sortedcontainers
    echo "$wanted" > "$dir/ready"
fi
echo "LMCache is installed in $dir"
