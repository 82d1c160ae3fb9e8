"""SGLang's HTTP server and tokenizer manager, without a scheduler and a detokenizer."""

import contextlib
import importlib
import importlib.machinery
import os
import runpy
import sys
import time
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from absent_kernels import KernelImporter
from api_servers import NO_MODEL, Arrivals

os.environ.update(SGLANG_USE_CPU_ENGINE="1", TORCHDYNAMO_DISABLE="1", SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION="0")
sys.meta_path.insert(0, KernelImporter())
# 0.5.23 imports this for notebooks.
sys.modules["IPython.display"] = Mock()

import sglang.srt.entrypoints.http_server  # noqa: E402, F401
from sglang.srt.configs.model_config import ModelImpl  # noqa: E402
from sglang.srt.entrypoints.engine import Engine, SchedulerInitResult  # noqa: E402
from sglang.srt.managers import multimodal_processor  # noqa: E402
from sglang.srt.managers.tokenizer_manager import TokenizerManager  # noqa: E402
from sglang.srt.model_loader import utils as model_loader  # noqa: E402

LONGEST_PROMPT = 32_000


class ModelNames(ModuleType):
    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return type(name, (), {})


class ModelImporter(KernelImporter):
    """The processor of images needs only the names of its models, whose modules need kernels."""

    def find_spec(self, name: str, *_: Any, **__: Any) -> importlib.machinery.ModuleSpec | None:
        return importlib.machinery.ModuleSpec(name, self) if name.startswith("sglang.srt.models.") else None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType:
        return ModelNames(spec.name)


def load_only_qwens_processor() -> None:
    """SGLang would import the processors of all models, and all models."""
    importer, processor = ModelImporter(), "sglang.srt.multimodal.processors.qwen_vl"
    sys.meta_path.insert(0, importer)
    importlib.import_module(processor)
    sys.meta_path.remove(importer)
    multimodal_processor.pkgutil = SimpleNamespace(iter_modules=lambda *_: [(None, processor, False)])
    model_loader.get_resolved_model_impl = lambda _: ModelImpl.SGLANG


def serve(arrivals: Arrivals) -> None:
    async def send(manager: Any, request: Any) -> None:
        # On a busy machine, routers ask /health_generate. It waits for any output of the scheduler.
        manager.last_receive_tstamp = time.time()
        # A request for embeddings has no salt.
        arrivals.add(request.sampling_params.max_new_tokens, request.input_ids, getattr(request, "cache_salt", None), request.priority)
        raise ValueError(NO_MODEL)

    async def send_batch(manager: Any, requests: list[Any]) -> None:
        for request in requests:
            with contextlib.suppress(ValueError):
                await send(manager, request)
        raise ValueError(NO_MODEL)

    scheduler = {"max_req_len": LONGEST_PROMPT, "max_req_input_len": LONGEST_PROMPT, "max_total_num_tokens": LONGEST_PROMPT}
    Engine._launch_scheduler_processes = lambda *_, **__: (SchedulerInitResult([scheduler]), [])
    Engine._launch_detokenizer_subprocesses = lambda *_, **__: ([], [])
    Engine._set_startup_time = lambda *_: None
    TokenizerManager._send_one_request = send
    TokenizerManager._send_batch_request = send_batch
    TokenizerManager.get_internal_state = AsyncMock(return_value=[{}])
    runpy.run_module("sglang.launch_server", run_name="__main__")


load_only_qwens_processor()
