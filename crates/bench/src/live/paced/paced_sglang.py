"""SGLang with a model runner that sleeps instead of running the model."""

import importlib.metadata
import json
import multiprocessing
import os
import runpy
import sys
import time
from pathlib import Path
from typing import Any

from absent_kernels import KernelImporter
from pacing import Layer, Ports, Settings, TimingFile, Work, words


def other_models() -> str:
    """SGLang imports the modules of all models at its start, unless they are disabled."""
    package = Path(str(importlib.metadata.distribution("sglang").locate_file("sglang/srt/models")))
    return ",".join(file.stem for file in package.glob("*.py") if file.stem != "llama")


os.environ.update(SGLANG_USE_CPU_ENGINE="1", TORCHDYNAMO_DISABLE="1", SGLANG_DISABLED_MODEL_ARCHS=other_models())
sys.meta_path.insert(0, KernelImporter())

import sglang.srt.entrypoints.http_server  # noqa: E402
import sglang.srt.models.registry  # noqa: E402, F401
import torch  # noqa: E402
from sglang.srt.layers.logits_processor import LogitsProcessorOutput  # noqa: E402
from sglang.srt.managers.scheduler import Scheduler  # noqa: E402
from sglang.srt.model_executor.model_runner import ModelRunner, ModelRunnerOutput  # noqa: E402
from sglang_layers import with_layers  # noqa: E402


class PacedGpu:
    """As with a GPU, the scheduler launches a step without waiting, and waits when it needs the result."""

    def __init__(self, timing: TimingFile, word_ids: list[int]) -> None:
        self._timing, self._word_ids = timing, torch.tensor(word_ids)
        self._busy_until = 0.0

    def install(self) -> None:
        run_batch, process_batch_result = Scheduler.run_batch, Scheduler.process_batch_result

        def launch(*arguments: Any, **options: Any) -> Any:
            result = run_batch(*arguments, **options)
            result.paced_end = self._busy_until
            return result

        def wait_and_process(scheduler: Any, batch: Any, result: Any) -> Any:
            time.sleep(max(0, result.paced_end - time.monotonic()))
            return process_batch_result(scheduler, batch, result)

        Scheduler.run_batch, Scheduler.process_batch_result = launch, wait_and_process
        ModelRunner.forward, ModelRunner.sample = self._forward, self._sample

    def _forward(self, batch: Any, *_: Any, **__: Any) -> Any:
        lengths = batch.seq_lens.tolist()
        # A rank without work takes part in the steps of the others.
        if batch.forward_mode.is_decode_or_idle() or batch.extend_seq_lens_cpu is None:
            step = [Work(length - 1, 1, is_decode=True) for length in lengths]
        else:
            step = [Work(length - new, new, is_decode=False) for length, new in zip(lengths, batch.extend_seq_lens_cpu, strict=True)]
        self._busy_until = max(time.monotonic(), self._busy_until) + self._timing.current().step_seconds(step)
        return ModelRunnerOutput(LogitsProcessorOutput(next_token_logits=torch.zeros(len(lengths), 1)), False)

    def _sample(self, logits: Any, batch: Any, *_: Any, **__: Any) -> Any:
        return self._word_ids[torch.randint(len(self._word_ids), (len(batch.seq_lens),))]


def fork_subprocesses() -> None:
    """SGLang spawns its scheduler and its detokenizer, which would import everything again."""
    multiprocessing.set_start_method("fork", force=True)
    vars(multiprocessing)["set_start_method"] = lambda *_, **__: None


def meet_in_file(path: str) -> None:
    """The store at which torch's ranks meet listens on all interfaces. A file needs no socket."""
    initialize = torch.distributed.init_process_group

    def initialize_in_file(*arguments: Any, init_method: str | None = None, **options: Any) -> None:
        initialize(*arguments, **options | {"store": torch.distributed.FileStore(path)})

    torch.distributed.init_process_group = initialize_in_file


def transfer_from_cpu_memory() -> None:
    """SGLang tells NIXL that its KV cache is on a GPU."""
    bindings: Any = importlib.import_module("nixl_cu13._bindings")
    bindings.VRAM_SEG = bindings.DRAM_SEG


def serve(model: Path, settings: Settings, ports: Ports) -> None:
    timing = TimingFile(settings.timing_file)
    if (costs := timing.current()).ranks > 1 or costs.drafts or costs.expert_token_s:
        raise SystemExit("paced SGLang can't follow a timing with ranks, drafts or expert_token_s; use paced vLLM")
    PacedGpu(timing, list(words(model).values())).install()
    torch.seed()
    fork_subprocesses()
    meet_in_file(f"{model}/ranks-{os.getpid()}")
    if settings.local_ranks > 1:
        os.environ.update(SGLANG_CPU_OMP_THREADS_BIND="|".join(["0"] * settings.local_ranks), SGLANG_NCCL_SO_PATH="absent.so")
    if "--disaggregation-transfer-backend=nixl" in settings.arguments:
        transfer_from_cpu_memory()
    if settings.layers:
        model = with_layers(model, [Layer(*values) for values in settings.layers])
    events = {"publisher": "zmq", "endpoint": f"tcp://*:{ports.events}", "replay_endpoint": f"tcp://*:{ports.replay}"}
    sys.argv[1:] = [
        f"--model-path={model}",
        f"--served-model-name={settings.served_name}",
        "--host=127.0.0.1",
        f"--port={ports.http}",
        f"--page-size={settings.block_size}",
        f"--max-total-tokens={settings.capacity_tokens}",
        f"--context-length={settings.max_model_len}",
        f"--json-model-override-args={json.dumps({'max_position_embeddings': settings.max_model_len})}",
        f"--max-running-requests={settings.max_num_seqs}",
        f"--chunked-prefill-size={settings.max_batched_tokens}",
        f"--kv-events-config={json.dumps(events)}",
        "--device=cpu",
        "--load-format=dummy",
        "--attention-backend=torch_native",
        "--sampling-backend=pytorch",
        "--grammar-backend=none",
        "--enable-metrics",
        "--enable-cache-report",
        "--log-level-http=warning",
        "--sleep-on-idle",
        *settings.arguments,
    ]
    runpy.run_module("sglang.launch_server", run_name="__main__")
