#!/usr/bin/env bash
# Installs Mooncake's transfer engine and store into $CAIRN_MOONCAKE_DIR (default: ~/.cache/cairn/mooncake), for the Python of tests/real/setup.sh.
set -euo pipefail

vllm=${CAIRN_VLLM_DIR:-$HOME/.cache/cairn/vllm}
dir=${CAIRN_MOONCAKE_DIR:-$HOME/.cache/cairn/mooncake}

[ -f "$vllm/ready" ] || { echo "setup_mooncake.sh: vLLM isn't installed in $vllm; run tests/real/setup.sh first" >&2; exit 1; }
if [[ "$(ldconfig -p)" != *libibverbs.so.1* ]] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
    apt-get -qq update >/dev/null && apt-get -qq install -y libibverbs1 >/dev/null
fi
"$vllm/boot/bin/uv" pip install -q --python "$vllm/venv/bin/python" --no-deps --target "$dir" mooncake-transfer-engine-non-cuda==0.3.13.post1
PYTHONPATH=$dir "$vllm/venv/bin/python" -c 'import mooncake.engine'
echo "Mooncake is installed in $dir"
