"""The GPUs of paced vLLM: its ranks begin and end each step together."""

import multiprocessing
import time
from collections.abc import Sequence

from pacing import TimingFile, Work

# What a rank announces before a step: the time, its own seconds, and the experts' seconds for its tokens.
FIELDS = 3


class Lockstep:
    """Create it before the ranks are forked. Each rank then calls `step` for each forward pass, also if it has no work."""

    def __init__(self, timing: TimingFile, ranks: int) -> None:
        context = multiprocessing.get_context("fork")
        self.ranks, self._timing, self._barrier = ranks, timing, context.Barrier(ranks)
        # Steps take turns with two tables, because a rank may announce its next step while another one still reads.
        self._tables = [context.RawArray("d", FIELDS * ranks) for _ in range(2)]
        self._busy_until = 0.0

    def step(self, rank: int, work: Sequence[Work]) -> tuple[float, float]:
        """Waits until all ranks have their batches, as vLLM's workers do. Returns when the step begins and ends, by `time.monotonic`."""
        timing = self._timing.current()
        self._tables.reverse()
        table = self._tables[0]
        tokens = sum(each.new_tokens for each in work)
        table[FIELDS * rank : FIELDS * (rank + 1)] = [time.monotonic(), timing.step_seconds(work), timing.expert_token_s * tokens]
        self._barrier.wait()
        announced, own, experts = (table[at::FIELDS] for at in range(FIELDS))
        begin = max(self._busy_until, *announced)
        self._busy_until = begin + max(own) + sum(experts)
        return begin, self._busy_until
