"""vLLM with an executor that sleeps instead of running a model. It needs no weights and no memory for the KV cache."""

import json
import multiprocessing
import os
import random
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

# vLLM reads these while it is imported. Its development mode has /reset_prefix_cache.
os.environ.update(VLLM_NO_USAGE_STATS="1", VLLM_HOST_IP="127.0.0.1", VLLM_CPU_OMP_THREADS_BIND="nobind", VLLM_SERVER_DEV_MODE="1")

import vllm.distributed.utils
import vllm.entrypoints.openai.api_server
import vllm.envs
import vllm.v1.engine.core
from cache_groups import finished_transfers, layer_configs, layer_specs
from lockstep import Lockstep
from pacing import Layer, Ports, Settings, Timing, TimingFile, Work, words
from vllm.config import VllmConfig
from vllm.entrypoints.cli.serve import ServeSubcommand
from vllm.entrypoints.serve.dev.server_info import api_router as server_info
from vllm.platforms.cpu import CpuPlatform
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.executor.abstract import Executor
from vllm.v1.outputs import DraftTokenIds, ModelRunnerOutput
from vllm.v1.worker.worker_base import CompilationTimes


class Step(Future[Any]):
    """A step whose result is available at the time at which a GPU would have finished it."""

    def __init__(self, output: Any, end: float) -> None:
        super().__init__()
        self._output, self._end = output, end

    def result(self, timeout: float | None = None) -> Any:
        time.sleep(max(0, self._end - time.monotonic()))
        return self._output


class PacedExecutor(Executor):  # type: ignore[misc]
    # Set before vLLM forks its engine cores.
    timing: TimingFile
    lockstep: Lockstep
    word_ids: list[int]
    settings: Settings

    def _init_executor(self) -> None:
        self._prompt_tokens: dict[str, int] = {}
        self._rank: int = self.parallel_config.data_parallel_rank % self.lockstep.ranks
        # The requests that got a token in the last step.
        self._decoding: list[str] = []
        self._layers = [Layer(*values) for values in self.settings.layers] or [Layer("full_attention", self.cache_config.block_size)]
        # vLLM derives these from a real model. The scheduler is made later, in this process.
        if self.settings.lookahead_tokens:
            self.vllm_config.num_hash_lookahead_tokens = self.settings.lookahead_tokens
        for layer in (layer for layer in self._layers if layer.kind == "mamba"):
            cache: Any = self.cache_config
            cache.mamba_cache_mode, cache.mamba_block_size = "align", layer.block_size

    @classmethod
    def supports_async_scheduling(cls) -> bool:
        return True

    def check_health(self) -> None:
        """There is no worker that could fail."""

    def collective_rpc(self, method: str, *_: Any, **__: Any) -> list[Any]:
        """Replies as one worker. All other calls prepare or release a device, and have no result."""
        replies: dict[str, Callable[[], Any]] = {
            # vLLM 0.32 makes the first call, and 0.36 the second.
            "get_kv_cache_spec": lambda: layer_specs(self._layers),
            "get_kv_cache_layer_configs": lambda: layer_configs(self._layers),
            "determine_available_memory": lambda: 1 << 40,
            "get_supported_tasks": lambda: ("generate",),
            "get_supported_kv_cache_layouts": lambda: ["LBNHC"],
            "compile_or_warm_up_model": lambda: CompilationTimes(0, 0),
        }
        return [replies[method]() if method in replies else None]

    def execute_model(self, plan: Any, non_block: bool = False) -> Any:
        for request in plan.finished_req_ids:
            self._prompt_tokens.pop(request, None)
        known = plan.scheduled_cached_reqs
        progress = dict(zip(known.req_ids, zip(known.num_computed_tokens, known.num_output_tokens, strict=True), strict=True))
        for new in plan.scheduled_new_reqs:
            self._prompt_tokens[new.req_id] = new.prompt_len
            # A preempted request returns with its output so far.
            progress[new.req_id] = (new.num_computed_tokens, len(new.prefill_token_ids or new.prompt_token_ids) - new.prompt_len)
        timing, step, sampled = self.timing.current(), [], []
        for request, tokens in plan.num_scheduled_tokens.items():
            context, outputs = progress[request]
            drafts = len(plan.scheduled_spec_decode_tokens.get(request, ()))
            step.append(Work(context, tokens, is_decode=tokens == 1 + drafts and outputs > 0))
            is_computed = context + tokens >= self._prompt_tokens[request] + outputs
            # Drafts before the first output are only padding.
            sampled.append(random.choices(self.word_ids, k=timing.gained_tokens(drafts if outputs else 0)) if is_computed else [])
        # An empty plan is no forward pass. In a group, a dummy batch follows it.
        end = self.lockstep.step(self._rank, step)[1] if step else 0
        requests = list(plan.num_scheduled_tokens)
        self._decoding = [request for request, new in zip(requests, sampled, strict=True) if new]
        fields: dict[str, Any] = {"req_ids": requests, "sampled_token_ids": sampled}
        if "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__:
            fields["req_id_to_index"] = {request: at for at, request in enumerate(requests)}
        self._step = Step(ModelRunnerOutput(**fields, kv_connector_output=finished_transfers(plan)), end)
        return self.sample_tokens(None, non_block)

    def sample_tokens(self, grammar_output: Any, non_block: bool = False) -> Any:
        return self._step if non_block else self._step.result()

    def execute_dummy_batch(self) -> None:
        begin, end = self.lockstep.step(self._rank, [])
        # An idle rank plans as far ahead as a busy one.
        Step(None, begin if self.scheduler_config.async_scheduling else end).result()

    def take_draft_token_ids(self) -> Any:
        """Only called without asynchronous scheduling."""
        drafts = self.vllm_config.speculative_config.num_speculative_tokens
        return DraftTokenIds(self._decoding, [random.choices(self.word_ids, k=drafts) for _ in self._decoding])


def restore_gpu_defaults() -> None:
    """On CPUs, vLLM turns off asynchronous scheduling, and spawns its processes, which would import everything again."""
    update = CpuPlatform.check_and_update_config

    def update_as_on_a_gpu(_: type, config: Any) -> None:
        is_asynchronous = "--no-async-scheduling" not in sys.argv
        update(config)
        config.scheduler_config.async_scheduling = is_asynchronous

    CpuPlatform.check_and_update_config = classmethod(update_as_on_a_gpu)
    # vLLM 0.36 rejects speculation for its model runner on CPUs, which never runs here.
    VllmConfig._get_standalone_cpu_model_runner_unsupported_features = lambda _: []
    vars(vllm.envs)["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"
    context = multiprocessing.get_context("fork")
    vars(multiprocessing)["get_context"] = lambda *_: context


def meet_on_loopback() -> None:
    """Ranks find each other through a store of torch. It listens on all interfaces, unless it gets a socket."""
    create = vllm.distributed.utils.create_tcp_store

    def create_on_loopback(host: str, port: int, listen_socket: socket.socket | None = None, **options: Any) -> Any:
        if options.get("is_master") and listen_socket is None:
            listen_socket = socket.create_server(("127.0.0.1", port))
            port = listen_socket.getsockname()[1]
        return create(host, port, listen_socket, **options)

    vllm.distributed.utils.create_tcp_store = create_on_loopback


def shape_arguments(timing: Timing) -> list[str]:
    """The flags for ranks and speculation. `ngram_gpu` needs no second model, and allows asynchronous scheduling as MTP does."""
    speculation = {"method": "ngram_gpu", "num_speculative_tokens": timing.drafts}
    return [f"--data-parallel-size={timing.ranks}", *([f"--speculative-config={json.dumps(speculation)}"] if timing.drafts else [])]


def serve(model: Path, settings: Settings, ports: Ports) -> None:
    PacedExecutor.timing, PacedExecutor.word_ids = TimingFile(settings.timing_file), list(words(model).values())
    timing, PacedExecutor.settings = PacedExecutor.timing.current(), settings
    PacedExecutor.lockstep = Lockstep(PacedExecutor.timing, settings.local_ranks or timing.ranks)
    restore_gpu_defaults()
    meet_on_loopback()
    # Each early request for /server_info would examine the host with dozens of programs, and take the CPU from the first steps.
    server_info._get_system_env_info_cached = dict
    events = {
        "enable_kv_cache_events": True, "publisher": "zmq",
        "endpoint": f"tcp://*:{ports.events}", "replay_endpoint": f"tcp://*:{ports.replay}",
    }  # fmt: skip
    sys.argv[1:] = [
        "serve",
        str(model),
        "--api-server-count=1",
        f"--served-model-name={settings.served_name}",
        "--host=127.0.0.1",
        f"--port={ports.http}",
        f"--block-size={settings.block_size}",
        # vLLM keeps one block for itself.
        f"--num-gpu-blocks-override={settings.capacity_tokens // settings.block_size + 1}",
        f"--max-model-len={settings.max_model_len}",
        f"--hf-overrides={json.dumps({'max_position_embeddings': settings.max_model_len})}",
        f"--max-num-seqs={settings.max_num_seqs}",
        f"--max-num-batched-tokens={settings.max_batched_tokens}",
        f"--kv-events-config={json.dumps(events)}",
        f"--distributed-executor-backend={__name__}.{PacedExecutor.__name__}",
        "--enforce-eager",
        "--enable-prefix-caching",
        "--enable-prompt-tokens-details",
        "--disable-uvicorn-access-log",
        *(["--no-disable-hybrid-kv-cache-manager"] if settings.layers else []),
        *shape_arguments(timing),
        *settings.arguments,
    ]
    # As `vllm serve`, which itself fails in a package with the name vllm-cpu.
    command, parser = ServeSubcommand(), FlexibleArgumentParser()
    command.subparser_init(parser.add_subparsers(dest="subparser"))
    arguments = parser.parse_args()
    command.validate(arguments)
    command.cmd(arguments)
