"""How llm-d's guides and vLLM's recipes deploy five large models with P/D disaggregation, reduced to what a CPU allows.

Each has the recipe's front end, cache layers, step sizes, connector, kind of data parallelism, and names of ports. A Pod has at most
two ranks. Flags for kernels, tensor parallelism, quantization and parsers are left out. KV events and cached tokens in usage are added.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from pacing import Layer

RANKS_IN_POD = 2
VLLM_RUST = {"VLLM_USE_RUST_FRONTEND": "1"}
SGLANG_RUST = {"SGLANG_RUST_SERVER": "1", "SGLANG_RUST_BUILD_MODE": "never", "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "false"}
HYBRID_LB = "--data-parallel-hybrid-lb"
MULTI_PORT = "--data-parallel-multi-port-external-lb"


@dataclass(frozen=True)
class Role:
    """One engine, which is one group of a LeaderWorkerSet."""

    arguments: Sequence[str]
    step_tokens: int = 8192
    slots: int = 256
    pods: int = 1
    # In each Pod.
    ranks: int = 1
    # With `{}`, each rank has a port.
    port_name: str = "modelserver"
    environment: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Recipe:
    kind: str
    block_size: int
    prefill: Role
    decode: Role
    layers: Sequence[Layer] = ()
    drafts: int = 0


def nixl(role: str, **more: object) -> str:
    config = {"kv_connector": "NixlConnector", "kv_role": role, "kv_load_failure_policy": "fail", **more}
    return f"--kv-transfer-config={json.dumps(config)}"


def sglang(mode: str, *more: str) -> list[str]:
    # The default needs CUDA.
    backup = ["--disaggregation-decode-retraction-backup=cpu_tensor"] * (mode == "decode")
    return [f"--disaggregation-mode={mode}", "--disaggregation-transfer-backend=nixl", *backup, *more]


PRODUCER, CONSUMER, BOTH = map(nixl, ("kv_producer", "kv_consumer", "kv_both"))
ATTENTION_RANKS = [f"--tp-size={RANKS_IN_POD}", f"--attn-dp-size={RANKS_IN_POD}", "--load-balance-method=round_robin"]
STATES = [Layer("mamba", 512)] * 3

RECIPES = {
    # llm-d, guides/pd-disaggregation
    "gpt_oss": Recipe("vllm", 128, Role([PRODUCER]), Role([CONSUMER]), [Layer("sliding_window", 128, 128), Layer("full_attention", 128)]),
    # llm-d, guides/wide-ep
    "deepseek_v4": Recipe(
        "vllm",
        256,
        Role([PRODUCER, HYBRID_LB, "--no-async-scheduling"], 32_768, 16, pods=2, ranks=RANKS_IN_POD),
        Role([CONSUMER, HYBRID_LB, "--stream-interval=50"], 512, 512, pods=2, ranks=RANKS_IN_POD, environment=VLLM_RUST),
        [*(Layer("sliding_window_mla", size, window) for size, window in ((64, 128), (4, 8), (8, 128))), Layer("mla_attention", 256)],
    ),
    "glm_5": Recipe(
        "vllm",
        64,
        Role([BOTH, MULTI_PORT], 2_048, ranks=RANKS_IN_POD, port_name="dp{}"),
        Role([BOTH, MULTI_PORT], 32, 32, ranks=RANKS_IN_POD, port_name="vllm-rank{}"),
        drafts=3,
    ),
    "glm_5_sglang": Recipe(
        "sglang",
        64,
        Role(sglang("prefill", *ATTENTION_RANKS), 16_384, 128, ranks=RANKS_IN_POD, port_name="dp{}", environment=SGLANG_RUST),
        Role(sglang("decode", *ATTENTION_RANKS), 16_384, 128, ranks=RANKS_IN_POD, port_name="sglang-rank{}", environment=SGLANG_RUST),
    ),
    # vllm-project/recipes, with the strategy pd_cluster
    "kimi_k3": Recipe(
        "vllm",
        512,
        Role([PRODUCER], 16_384, environment=VLLM_RUST),
        Role([CONSUMER, HYBRID_LB, "--no-enable-prefix-caching"], 32, 8, pods=2, ranks=RANKS_IN_POD, environment=VLLM_RUST),
        [Layer("drafter_window", 512, 2_048), *STATES, Layer("mla_attention", 512)],
        drafts=8,
    ),
    "qwen_3_5": Recipe("vllm", 512, Role([PRODUCER]), Role([CONSUMER]), [*STATES, Layer("full_attention", 512)], drafts=3),
    # No recipe: SGLang's Python front end, with one rank.
    "plain_sglang": Recipe("sglang", 64, Role(sglang("prefill")), Role(sglang("decode"))),
}
