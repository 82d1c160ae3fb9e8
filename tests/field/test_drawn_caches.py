"""Draws fleets, stores, tenants, reloads and restarts. No request uses a block of other weights or of another tenant, and none is rejected
that a router without any rule for salts would have served rightly. `CAIRN_DRAWN_CACHES=FIRST:END` tries other seeds."""

import os
import random

import client
import pytest
from caching_engine import COMPLETIONS, SENDER, UNSALTED, CachingEngine
from roles import toml
from testkit import wait_until

SEEDS = range(*map(int, os.environ.get("CAIRN_DRAWN_CACHES", "0:16").split(":")))
PROMPTS = "aba"
CHANGES = 5


class Fleet:
    def __init__(self, bed, draw):
        self.bed, self.draw = bed, draw
        self.family = draw.choice(["vllm", "vllm", "vllm", "sglang", "llamacpp"])
        self.has_agent, self.is_named = draw.random() < 0.6, draw.random() < 0.5
        kinds = ["none"]
        if self.family != "llamacpp":
            kinds += ["shown", "shown"]
        if self.family == "vllm":
            # Nothing tells a hidden store from another connector, so it needs a name.
            kinds += ["hidden"] * self.is_named + ["declared"] * self.has_agent
        self.store = draw.choice(kinds)
        self.files = {"/adapter": "a0"}
        blocks = None if self.store == "none" else {}
        self.engines = [CachingEngine(self.family, blocks, self.store == "shown", self.files) for _ in range(draw.randint(1, 3))]
        for engine in self.engines:
            engine.weights = draw.choice(["w0", "w0", "w1"])
            engine.layout = self.layout()

        self.tenants = draw.choice([[], ["t0"], ["t0"], ["t0", "t1"]])
        self.versions = 1
        self.history = []
        self.has_adapter = False
        self.index = bed.index()
        self.agents = {engine: self.agent(engine) for engine in self.engines if self.has_agent}
        settings = {"policy": "round-robin"}
        if self.tenants:
            settings["tenants_file"] = self.write_tenants()
        if not self.has_agent:
            settings["engine"] = [{"url": engine.url, **self.name_of(engine)} for engine in self.engines]
        self.routers = [bed.router_of(self.index, [], **settings) for _ in range(draw.randint(1, 2))]
        self.settle()

    def __str__(self):
        fleet = f"{len(self.engines)} {self.family}, store {self.store}, agents {self.has_agent}, named {self.is_named}"
        return f"{fleet}, {len(self.routers)} routers, {self.tenants}, after {self.history}"

    def layout(self):
        return self.draw.choice("112") if self.store in ("shown", "declared") else "1"

    def name_of(self, engine):
        return {"revision": engine.weights} if self.is_named else {}

    def agent(self, engine):
        section = {"url": engine.url, "events": "off", "unindexed_store": self.store == "declared", **self.name_of(engine)}
        name = f"host-{self.engines.index(engine)}"
        own = {"agent": {"id": name, "host": name}, "data_dir": str(self.bed.folder / name), "poll": {"discovery_interval_ms": 200}}
        return self.bed.agent(self.index, [section], **own)

    def settle(self):
        """Waits until the routers have read each engine's present run."""
        for router in self.routers:
            router.wait_for(self.engines)
        for engine in self.engines:
            goal = self.checks(engine) + 12 * len(self.routers)
            wait_until("the routers have checked again", lambda engine=engine, goal=goal: self.checks(engine) >= goal)
        if self.has_adapter:
            wait_until("the adapter is loaded", lambda: all(engine.adapters for engine in self.engines))

    def checks(self, engine):
        """Agents ask for health as well."""
        return sum(request.path in ("/health", "/ping") for request in engine.seen) // (1 + self.has_agent)

    def key_of(self, tenant):
        return {"authorization": f"Bearer {tenant.encode().hex() * 16}"} if tenant else {}

    def write_tenants(self):
        for name in self.tenants:
            (self.bed.folder / f"{name}.key").write_text(self.key_of(name)["authorization"].split()[1])
        file, draft = self.bed.folder / "tenants.toml", self.bed.folder / "draft"
        draft.write_text(toml({"tenant": [{"name": name, "api_key_file": str(self.bed.folder / f"{name}.key")} for name in self.tenants]}))
        return str(draft.replace(file))

    def new(self, kind):
        self.versions += 1
        return f"{kind}{self.versions}"

    def restart(self):
        engine = self.draw.choice(self.engines)
        # A name in a router's own file can't change while the router runs.
        is_renewed = self.draw.random() < 0.7 and (self.has_agent or not self.is_named)
        is_renamed = is_renewed and self.is_named
        if is_renamed:
            # Routers know of a restart only if they find the engine down.
            engine.is_down = True
            wait_until("the routers find the engine down", lambda: not any(router.reaches([engine]) for router in self.routers))
            self.agents[engine].stop()
        engine.restart([] if is_renamed else self.routers, weights=self.new("w") if is_renewed else engine.weights, layout=self.layout())
        if is_renamed:
            self.agents[engine] = self.agent(engine)
            wait_until("the name is registered", lambda: f"name {engine.weights}'" in str(self.bed.workers(self.index)))
        self.settle()

    def reload(self):
        self.files["/adapter"] = self.new("a")
        url, in_place = self.draw.choice(self.routers).url, self.draw.random() < 0.5
        if self.has_adapter and not in_place:
            assert client.post(f"{url}/v1/unload_lora_adapter", {"lora_name": "x"}).status == 200
        body = {"lora_name": "x", "lora_path": "/adapter", "load_inplace": in_place}
        assert client.post(f"{url}/v1/load_lora_adapter", body).status == 200
        self.has_adapter = True
        self.settle()

    def replace_tenant(self):
        self.tenants = [*self.tenants[1:], self.new("t")]
        self.write_tenants()
        key = self.key_of(self.tenants[-1])
        for router in self.routers:
            wait_until("the tenant is known", lambda url=router.url: client.get(f"{url}/v1/models", key).status == 200)

    def change(self):
        changes = [self.restart] + [self.reload] * (self.family == "vllm") + [self.replace_tenant] * bool(self.tenants)
        chosen = self.draw.choice(changes)
        self.history.append(chosen.__name__)
        chosen()

    def send_all(self):
        """Routers can't see who has written a store's unsalted blocks, so a store gets none here."""
        paths = [COMPLETIONS] + [UNSALTED] * (self.store == "none")
        models = ["m"] + ["x"] * self.has_adapter
        requests = [(path, model, tenant) for path in paths for model in models for tenant in self.tenants or [None]]
        for path, model, tenant in requests:
            for router in self.routers:
                for prompt in PROMPTS * len(self.engines):
                    self.send(router, path, {"model": model, "prompt": prompt}, tenant)

    def send(self, router, path, body, tenant):
        response = client.post(router.url + path, body, self.key_of(tenant) | ({SENDER: tenant} if tenant else {}))
        if response.status != 200:
            assert response.json()["error"]["code"] == "salt_ignored", (str(self), str(response))
            assert all(self.could_harm(engine, path, body["model"], tenant) for engine in self.engines), (str(self), str(response))
        for engine in self.engines:
            assert all(use.used == use.right for use in engine.uses), (str(self), engine.uses[-1])

    def could_harm(self, engine, path, model, tenant):
        """Whether the engine ignores the salt, and has or could get a block under the request's keys that isn't right for it."""
        if path == COMPLETIONS and self.family != "llamacpp":
            return False
        others = [block for (_, salt, name, _), block in engine.cache.items() if salt is None and name == model]
        has_had_adapter = model == "x" and engine.loads > 1
        return len(self.tenants) > 1 or has_had_adapter or any(block.sender != tenant for block in others)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_wrong_block_and_no_needless_rejection(today, seed):
    fleet = Fleet(today, random.Random(seed))
    fleet.send_all()
    for _ in range(CHANGES):
        fleet.change()
        fleet.send_all()
    is_served = len(fleet.tenants) < 2 or fleet.family != "llamacpp"
    assert any(use.is_hit for engine in fleet.engines for use in engine.uses) == is_served, str(fleet)
