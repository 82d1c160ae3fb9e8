#!/usr/bin/env bash
# Installs both paced engines: vLLM with tests/real/setup.sh, and SGLang into $CAIRN_SGLANG_DIR (default: ~/.cache/cairn/sglang).
# SGLang uses Python, torch and most other packages of vLLM's installation, and adds 1.3 GB. Later runs reuse both.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
bash "$here/../real/setup.sh"

vllm=$(cd "${CAIRN_VLLM_DIR:-$HOME/.cache/cairn/vllm}" && pwd)
dir=${CAIRN_SGLANG_DIR:-$HOME/.cache/cairn/sglang}
version=1.0.1
wanted="sglang $version on $vllm $(cat "$here/setup.sh" "$vllm/ready" | cksum)"

# HiCache compiles its hash function at its first start.
can_compile() { echo '#include <openssl/sha.h>' | g++ -x c++ -fsyntax-only - 2>/dev/null; }
if ! can_compile && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
    apt-get -qq update >/dev/null && apt-get -qq install -y g++ libssl-dev >/dev/null
fi
can_compile || { echo "setup.sh: g++ or OpenSSL's headers are missing; install them (Debian: g++ libssl-dev) and run again" >&2; exit 1; }

if [ ! -f "$dir/ready" ] || [ "$(cat "$dir/ready")" != "$wanted" ]; then
    mkdir -p "$dir"
    rm -f "$dir/ready"
    uv=$vllm/boot/bin/uv
    [ -x "$dir/venv/bin/python" ] || "$uv" venv -q --python "$vllm/venv/bin/python" "$dir/venv"
    echo "$vllm/venv/lib/python3.11/site-packages" > "$dir/venv/lib/python3.11/site-packages/vllm.pth"
    ln -sfn "$vllm/stubs" "$dir/stubs"
    # Only what SGLang imports and vLLM hasn't installed. Its own list of dependencies needs CUDA.
    "$uv" pip install -q --python "$dir/venv/bin/python" --no-deps "sglang==$version" cffi==2.1.1 easydict==1.15 gguf==0.19.0 \
        interegular==0.3.3 meteorjson==3.13.0 nvidia-ml-py==13.620.70 pycparser==3.12 python-dateutil==4.0.0 scipy==1.17.1 six==1.17.0 \
        soundfile==0.14.0 torchvision==0.28.0 triton==3.9.0 xxhash==4.1.0 zstandard==0.26.0
    # Tests of training use SkyRL's client, which needs none of the trainer's dependencies.
    "$uv" pip install -q --python "$dir/venv/bin/python" --no-deps --target "$dir/trainer" skyrl==0.3.0
    echo "$wanted" > "$dir/ready"
fi
echo "SGLang $version is installed in $dir"
