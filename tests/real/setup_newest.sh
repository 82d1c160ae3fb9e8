#!/usr/bin/env bash
# Installs the newest vLLM, or VLLM_NEWER, into ~/.cache/cairn/vllm-newest. pytest takes it with --newest-vllm.
set -euo pipefail

VLLM_NEWER=${VLLM_NEWER:-newest} CAIRN_VLLM_DIR=$HOME/.cache/cairn/vllm-newest exec bash "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
