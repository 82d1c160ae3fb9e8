"""Gives a paced SGLang a layer with windows or states. SGLang itself sizes its pools, and decides where its tree keeps them."""

import json
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from pacing import MODEL_CONFIG, Layer
from sglang.srt.arg_groups import mamba_hook
from sglang.srt.model_executor.model_runner_components import attention_backend_setup
from sglang.srt.models.registry import ModelRegistry

QWEN3_NEXT = {
    "architectures": ["Qwen3NextForCausalLM"], "model_type": "qwen3_next", "full_attention_interval": 2, "pad_token_id": None,
    "linear_key_head_dim": 16, "linear_value_head_dim": 16, "linear_num_key_heads": 1, "linear_num_value_heads": 1,
}  # fmt: skip


def with_layers(model: Path, layers: Sequence[Layer]) -> Path:
    """A copy of the model's directory, whose configuration has these layers."""
    kinds = [layer.kind for layer in layers]
    config: dict[str, Any]
    if kinds == ["sliding_window", "full_attention"]:
        config = {"is_hybrid_swa": True, "hybrid_layer_pattern": [1, 0], "sliding_window": layers[0].window}
    elif kinds == ["mamba", "full_attention"]:
        config = QWEN3_NEXT
        keep_states_as_on_a_gpu()
    else:
        raise SystemExit("paced SGLang can't have these layers; give it `sliding_window` or `mamba`, and then `full_attention`")
    copy = Path(tempfile.mkdtemp(dir=model))
    for file in filter(Path.is_file, model.iterdir()):
        shutil.copy(file, copy)
    (copy / "config.json").write_text(json.dumps(MODEL_CONFIG | config | {"num_hidden_layers": 2}))
    return copy


def keep_states_as_on_a_gpu() -> None:
    """The model never runs, so it needs neither Qwen's layers nor the kernels that copy their states."""
    ModelRegistry.models["Qwen3NextForCausalLM"] = ModelRegistry.models["LlamaForCausalLM"]
    mamba_hook._platform_supports_mamba_cache_extra_buffer = lambda: True
    torch.Tensor.pin_memory = lambda tensor, *_: tensor
    attention_backend_setup.attn_backend_wrapper = lambda _, backend: backend
