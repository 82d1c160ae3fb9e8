"""What both paced engines share: their settings, their model, and the duration of a step."""

import bisect
import json
import math
import random
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

COSTS = ("step_base_s", "prefill_token_s", "prefill_pair_s", "decode_sequence_s", "decode_context_s")
# The smallest Llama that both engines accept, with the values of Cairn's embedded tokenizer. It has no weights.
MODEL_CONFIG = {
    "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1,
    "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 32, "hidden_act": "silu", "torch_dtype": "bfloat16",
    "vocab_size": 4096, "bos_token_id": 1, "eos_token_id": 3,
}  # fmt: skip
# The same as a mixture of experts. vLLM keeps only the ranks of such a model in lockstep.
EXPERTS_CONFIG = MODEL_CONFIG | {"architectures": ["MixtralForCausalLM"], "model_type": "mixtral", "num_local_experts": 8}
# Each rank is a process.
RANKS_MAX = 64
DRAFTS_MAX = 64
# As in `crates/fleet/src/engine_model/chunks.rs`, which explains waves and the overlap.
SPLIT_MARGIN = 1.1


@dataclass(frozen=True)
class Settings:
    """One engine."""

    served_name: str
    timing_file: str
    log_file: str
    capacity_tokens: int
    block_size: int
    max_model_len: int
    max_num_seqs: int
    max_batched_tokens: int
    # Further flags of the engine itself.
    arguments: Sequence[str] = ()
    # The values of each `Layer` of a hybrid model. In vLLM, they share `capacity_tokens / block_size` blocks.
    layers: Sequence[Sequence[Any]] = ()
    # vLLM 0.35 and later: tokens after a block that its hash covers, as with MTP.
    lookahead_tokens: int = 0
    # Variables that the engine reads after its start, such as the choice of its front end.
    environment: Mapping[str, str] = field(default_factory=dict)
    # The ranks on this node, if `arguments` set them. They can have an HTTP port each.
    local_ranks: int = 0
    # vLLM serves the model with experts also with one rank.
    has_experts: bool = False


class Layer(NamedTuple):
    """A layer with a cache group of its own."""

    # As in vLLM's events, such as `sliding_window` or `mamba`. vLLM 0.36 also has `drafter_window`, of DFlash and DSpark.
    kind: str
    block_size: int
    # Tokens in its window or its chunk.
    window: int = 0


class Ports(NamedTuple):
    # Those of the first rank. Each further rank has the next ones.
    http: int
    events: int
    replay: int


class Work(NamedTuple):
    """The share of one sequence in a step."""

    context_tokens: int
    # With the drafts of a decoding sequence.
    new_tokens: int
    is_decode: bool


class Timing:
    """The costs of a file for `cairn replay --timing`, with the formula of its default model.

    The file may also have a curve, `by_tokens`: pairs of a step's tokens and its seconds without attention. The curve replaces the
    base, the overlap, and the costs per token and per sequence. Its first and last segments continue beyond its ends.

    With `ranks`, the engine is a group in lockstep. With `drafts`, it speculates, and a step gives `accepted` tokens on average.

    `request_base_s`, `request_token_s` and `steps_ahead` are ignored: the real server tokenizes and schedules ahead by itself.
    """

    def __init__(self, costs: Any) -> None:
        for name in COSTS:
            if not isinstance(costs, dict) or not is_amount(costs.get(name)):
                raise ValueError(f"the timing needs {name}, in seconds from 0 on")
        self.costs: dict[str, float] = {name: costs[name] for name in COSTS}
        self.curve: list[list[float]] | None = costs.get("by_tokens")
        if self.curve is not None and not is_curve(self.curve):
            raise ValueError("by_tokens needs two or more pairs of tokens and seconds, with ascending tokens")
        self.expert_token_s: float = costs.get("expert_token_s", 0)
        self.wave_tokens: int = costs.get("attention_wave_tokens", 0)
        self.overlap_s: float = costs.get("prefill_overlap_s", 0)
        self.ranks: int = costs.get("ranks", 1)
        self.drafts: int = costs.get("drafts", 0)
        self.accepted: float = costs.get("accepted", 1)
        if costs.get("stages", 1) != 1:
            raise ValueError("paced engines have no pipeline; remove stages, or use simulated engines")
        if not is_amount(self.expert_token_s):
            raise ValueError("expert_token_s must be seconds from 0 on")
        if not isinstance(self.wave_tokens, int) or self.wave_tokens < 0:
            raise ValueError("attention_wave_tokens must be a whole number from 0 on")
        if not is_amount(self.overlap_s):
            raise ValueError("prefill_overlap_s must be seconds from 0 on")
        if not isinstance(self.ranks, int) or not 1 <= self.ranks <= RANKS_MAX:
            raise ValueError(f"ranks must be a whole number from 1 to {RANKS_MAX}")
        if not isinstance(self.drafts, int) or not 0 <= self.drafts <= DRAFTS_MAX:
            raise ValueError(f"drafts must be a whole number from 0 to {DRAFTS_MAX}")
        if not is_amount(self.accepted) or not 1 <= self.accepted <= 1 + self.drafts:
            raise ValueError("accepted must be from 1 to one more than drafts")

    def gained_tokens(self, drafts: int) -> int:
        """Draws the tokens that a sequence gains in a step with so many drafts."""
        return 1 + sum(random.random() * self.drafts < self.accepted - 1 for _ in range(drafts))

    def in_whole_waves(self, tokens: int) -> float:
        """The tokens whose attention takes as long as that of this chunk."""
        if not self.wave_tokens or not tokens:
            return tokens
        splits = math.ceil(self.wave_tokens / (SPLIT_MARGIN * tokens))
        return math.ceil(splits * tokens / self.wave_tokens) * self.wave_tokens / splits

    def step_seconds(self, step: Sequence[Work]) -> float:
        """The time of one rank, without the experts."""
        costs = self.costs
        attention, linear = 0.0, costs["step_base_s"]
        pairs, slowest_pairs, compute = 0.0, 0.0, 0.0
        for context, new, is_decode in step:
            if is_decode:
                attention += costs["decode_context_s"] * context
                linear += costs["decode_sequence_s"] * new
            else:
                pairs += new * (context + new / 2)
                slowest_pairs = max(slowest_pairs, self.in_whole_waves(new) * context + new * new / 2)
                compute += costs["prefill_token_s"] * new
        attention += costs["prefill_pair_s"] * max(pairs, slowest_pairs)
        if self.curve is None:
            hidden = self.overlap_s * compute / (self.overlap_s + compute) if compute else 0
            return attention + linear + compute - hidden
        tokens = sum(work.new_tokens for work in step)
        at = bisect.bisect(self.curve, float(tokens), 1, len(self.curve) - 1, key=lambda point: point[0])
        (x0, y0), (x1, y1) = self.curve[at - 1], self.curve[at]
        return attention + max(0, y0 + (y1 - y0) * (tokens - x0) / (x1 - x0))


class TimingFile:
    """Follows the file when it is replaced, so that a running engine can become faster or slower."""

    def __init__(self, path: str) -> None:
        self._path = Path(path)
        self._read()

    def current(self) -> Timing:
        if self._stat() != self._version:
            self._read()
        return self._timing

    def _stat(self) -> tuple[int, int]:
        status = self._path.stat()
        return status.st_ino, status.st_mtime_ns

    def _read(self) -> None:
        self._version = self._stat()
        self._timing = Timing(json.loads(self._path.read_text()))


def words(model: Path) -> dict[str, int]:
    """Words with a leading space that are one token each, with their ids. Engines answer with these, so no output ends early."""
    vocabulary = json.loads((model / "tokenizer.json").read_text())["model"]["vocab"]
    return {f" {token[1:]}": number for token, number in vocabulary.items() if re.fullmatch("Ġ[a-z]{4,}", token)}


def is_amount(value: object) -> bool:
    return isinstance(value, int | float) and 0 <= value < math.inf


def is_curve(points: object) -> bool:
    if not isinstance(points, list) or len(points) < 2:
        return False
    are_pairs = all(isinstance(point, list) and len(point) == 2 and all(map(is_amount, point)) for point in points)
    return are_pairs and all(left[0] < right[0] for left, right in zip(points, points[1:], strict=False))
