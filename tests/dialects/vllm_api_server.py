"""vLLM's API server without an engine core."""

import asyncio
import importlib
import runpy
import sys
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from api_servers import NO_MODEL, Arrivals
from vllm.exceptions import VLLMValidationError
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.v1.engine.core_client import EngineCoreClient

for module in "vllm.entrypoints.launchers.api_server.entry", "vllm.v1.engine.async_llm", "vllm.model_executor.models.llama":
    importlib.import_module(module)


def serve(arrivals: Arrivals) -> None:
    async def add_request(request: Any) -> None:
        limit = request.sampling_params.max_tokens if request.sampling_params else 0
        arrivals.add(limit, request.prompt_token_ids, request.cache_salt, request.priority)
        raise VLLMValidationError(NO_MODEL)

    task = sys.argv[sys.argv.index("--convert") + 1] if "--convert" in sys.argv else "generate"
    core = AsyncMock(
        add_request_async=add_request,
        get_output_async=asyncio.Event().wait,
        get_supported_tasks_async=AsyncMock(return_value=(task,)),
        engine_ranks_managed=[0],
        engine_status={"status": "healthy"},
        resources=SimpleNamespace(engine_dead=False),
        shutdown=Mock(),
    )
    EngineCoreClient.make_async_mp_client = lambda *_, **__: core
    # The platform would look for what a worker needs.
    type(current_platform).check_and_update_config = lambda *_: None
    # A subprocess would import everything again.
    registry._run_in_subprocess = lambda function: function()
    runpy.run_module("vllm.entrypoints.openai.api_server", run_name="__main__")
