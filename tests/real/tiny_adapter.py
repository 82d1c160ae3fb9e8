"""Writes LoRA adapters with random weights for the model of tiny_model.py. It runs in vLLM's environment.

Usage: tiny_adapter.py MODEL_DIR ADAPTER_DIR...
"""

import json
import sys
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

RANK = 8
MODULE = "base_model.model.model.layers.0.self_attn.o_proj"


def main(model: Path, *adapters: Path) -> None:
    width = json.loads((model / "config.json").read_text())["hidden_size"]
    rng = np.random.default_rng(1)
    for folder in adapters:
        folder.mkdir()
        shapes = {"lora_A": (RANK, width), "lora_B": (width, RANK)}
        weights = {f"{MODULE}.{name}.weight": rng.standard_normal(shape, np.float32) for name, shape in shapes.items()}
        save_file(weights, folder / "adapter_model.safetensors")
        (folder / "adapter_config.json").write_text(json.dumps({"r": RANK, "lora_alpha": RANK, "target_modules": ["o_proj"]}))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
