"""A mock that caches KV under the keys of vLLM or SGLang, and knows what each block was computed with."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from mock_engine import CUT, MockEngine, Reply, Request, vllm_metrics
from testbed import Router
from testkit import wait_until

COMPLETIONS = "/v1/completions"
# No family obeys the salt at this path.
UNSALTED = "/v1/audio/speech"
# Names a request's sender to the engine.
SENDER = "x-sender"
STARTS = itertools.count(1_700_000_000)


@dataclass(frozen=True)
class Block:
    """What decides the bytes of a block, and who has sent its prompt."""

    weights: str
    layout: str
    adapter: str | None
    sender: str | None


Store = dict[object, Block]


@dataclass(frozen=True)
class Use:
    """The block that a request has used, and the one that it would have computed."""

    used: Block
    right: Block
    is_hit: bool
    salt: str | None


class CachingEngine(MockEngine):
    """`family` is `vllm`, `sglang`, or the owner of a server that ignores salts. As in Mooncake, a store's keys have only the prompt, the
    salt, and the adapter's name and path. `files` has the adapter at each path."""

    def __init__(
        self, family: str = "vllm", store: Store | None = None, shows_store: bool = True, files: dict[str, str] | None = None
    ) -> None:
        super().__init__(owner=family)
        self.store = store
        self.shows_store = shows_store and store is not None
        self.files = {} if files is None else files
        self.weights = "w0"
        # vLLM's KV layout, or SGLang's tensor parallelism.
        self.layout = "1"
        self.info: dict[str, object] = {}
        self.uses: list[Use] = []
        self.is_down = False
        self._begin()
        self.routes |= {COMPLETIONS: self._compute, UNSALTED: self._compute}
        if family == "vllm":
            self.routes |= {"/metrics": self._metrics, "/version": lambda _: Reply(200, {"version": "0.36.0"})}
            self.routes |= {"/v1/load_lora_adapter": self._load, "/v1/unload_lora_adapter": self._unload}
        elif family == "sglang":
            self.routes |= {"/server_info": self._server_info, "/ready": lambda _: Reply()}

    def _begin(self) -> None:
        self.cache: Store = {}
        self.adapters: dict[str, tuple[str, str]] = {}
        self.started = next(STARTS)
        self.prompts = 0
        self.loads = 0

    def restart(self, routers: Sequence[Router], **changes: object) -> None:
        """Stays down until the routers have noticed, as a real engine does while it loads."""
        self.is_down = True
        wait_until("the routers find the engine down", lambda: not any(router.reaches([self]) for router in routers))
        self._begin()
        vars(self).update(changes)
        self.is_down = False
        for router in routers:
            router.wait_for([self])

    def intercept(self, request: Request) -> Reply | None:
        if self.is_down:
            return CUT
        self.prompts += request.path == COMPLETIONS
        return None

    def model_list(self) -> object:
        cards: list[dict[str, str]] = [{"id": "m", "owned_by": self.owner, "root": "/models/m"}]
        return {"data": cards + [{"id": name, "parent": "m", "root": path} for name, (path, _) in self.adapters.items()]}

    def _metrics(self, request: Request) -> Reply:
        page = str(vllm_metrics()(request).body).replace("1.7e9", str(self.started))
        page = page.replace('block_size="16"', f'block_size="16",kv_cache_layout="{self.layout}"')
        page += f'vllm:prefix_cache_queries_total{{engine="0"}} {self.prompts}\n'
        page += f'vllm:external_prefix_cache_queries_total{{engine="0"}} {self.prompts * (self.store is not None)}\n'
        page += "# TYPE vllm:mooncake_store_operation_total counter\n" * self.shows_store
        return Reply(200, page, {"content-type": "text/plain"})

    def _server_info(self, _: Request) -> Reply:
        backend = "mooncake" if self.shows_store else None
        info = {"version": "1.0.1", "model_path": "/models/m", "page_size": 16, "max_total_num_tokens": 65_536, "internal_states": [{}]}
        return Reply(200, {**info, "tp_size": int(self.layout), "hicache_storage_backend": backend, **self.info})

    def _load(self, request: Request) -> Reply:
        body = request.json()
        if body["lora_name"] in self.adapters and not body.get("load_inplace"):
            return Reply(400, {"error": {"message": "has already been loaded"}})
        self.adapters[body["lora_name"]] = body["lora_path"], self.files[body["lora_path"]]
        self.loads += 1
        return Reply()

    def _unload(self, request: Request) -> Reply:
        return Reply(200 if self.adapters.pop(request.json()["lora_name"], None) else 404)

    def _compute(self, request: Request) -> Reply:
        body = request.json()
        if body["model"] != "m" and body["model"] not in self.adapters:
            return Reply(404, {"error": {"message": f"The model `{body['model']}` does not exist.", "code": 404}})
        path, adapter = self.adapters.get(body["model"], (None, None))
        salt = body.get("cache_salt")
        obeys = request.path == COMPLETIONS and self.owner in ("vllm", "sglang")
        key = (body["prompt"], salt if obeys else None, body["model"], path)

        right = Block(self.weights, self.layout, adapter, request.headers.get(SENDER))
        found = self.cache.get(key) or (self.store or {}).get(key)
        self.cache[key] = found or right
        if self.store is not None:
            self.store.setdefault(key, right)
        self.uses.append(Use(found or right, right, found is not None, salt))
        return Reply(200, {"choices": [{"index": 0, "text": "a", "finish_reason": "length"}]})
