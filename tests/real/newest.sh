#!/usr/bin/env bash
# Runs the real and the paced suite on the newest vLLM, or on VLLM_NEWER, in an installation of its own. Arguments go to pytest.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# SGLang keeps the packages of the usual installation, and brings the trainer's client.
VLLM_NEWER='' cargo xtask verify build install-sglang
export VLLM_NEWER=${VLLM_NEWER:-newest} CAIRN_VLLM_DIR=$HOME/.cache/cairn/vllm-newest
cargo xtask verify real -- tests/paced -k 'not sglang' "$@"
