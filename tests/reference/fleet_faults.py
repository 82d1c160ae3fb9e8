"""What can go wrong in the reference fleet, and what the engineer on call must then be told.

Each function starts a fault. Faults have different victims, so that several can be combined.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from reference_fleet import Fleet
from traffic import Traffic

# Alerts fire this many times sooner than in production.
ALERT_SPEED = 20


@dataclass(frozen=True)
class Symptom:
    """`cause` is a pattern for the alert's text, and the output of the commands that it names. Without an alert, that is `doctor`."""

    alert: str | None
    cause: str
    labels: Mapping[str, str] = field(default_factory=dict)
    # Whether any critical alert may fire.
    pages: bool = False


def finding(check: str, place: str) -> str:
    """The pattern of a finding in the output of `cairn doctor`."""
    return rf"\[{check}\]\n +where: .*{re.escape(place)}"


def dead_engine(fleet: Fleet, _: Traffic) -> Symptom:
    fleet.kill("coder-c")
    return Symptom("CairnEngineDown", f"The engine {fleet.url('coder-c')} doesn't respond")


def slow_engine(fleet: Fleet, _: Traffic) -> Symptom:
    fleet.engine("chat-a").control("/sim/slow", {"factor": 4})
    return Symptom("CairnEnginesSick", finding("slow", fleet.url("chat-a")), {"check": "slow", "pool": "chat"})


def hung_engine(fleet: Fleet, _: Traffic) -> Symptom:
    fleet.engine("chat-c").control("/sim/hang")
    # The responses that were running break off.
    return Symptom("CairnEnginesSick", finding("stalled", fleet.url("chat-c")), {"check": "stalled", "pool": "chat"}, pages=True)


def cut_streams(fleet: Fleet, _: Traffic) -> Symptom:
    fleet.engine("coder-b").control("/sim/cut_streams", {"streams": None, "after_chunks": 2})
    traces = f"most failed traces: {fleet.url('coder-b')}#0" if fleet.jaeger else "access log"
    return Symptom("CairnStreamsCut", f"(?s){traces}.*" + finding("cuts_responses", fleet.url("coder-b")), pages=True)


def lost_events(fleet: Fleet, _: Traffic) -> Symptom:
    fleet.engine("chat-b").control("/sim/drop_events", {"batches": None, "from_replay": True})
    return Symptom("CairnEngineSilent", f"{fleet.url('chat-b')}#0 computes prompts but publishes no KV events")


def broken_transfers(fleet: Fleet, _: Traffic) -> Symptom:
    for name in {"coder-b", "coder-c"} & fleet.processes.keys():
        fleet.engine(name).control("/sim/path", {"fault": "broken"})
    return Symptom("CairnEnginesSick", r"\[(path_broken|transfer_fails)\]", {"pool": "coder"})


def full_tier(fleet: Fleet, _: Traffic) -> Symptom:
    """The file system lacks the space for the directory. The size grows here, because a test can't fill the machine's disk."""
    [directory] = fleet.settings["agent-a"]["directory"]
    directory["size_gib"] = 2 * shutil.disk_usage(directory["path"]).total / 2**30
    fleet.restart("agent-a")
    return Symptom("CairnDirectoryTrouble", rf"(?s){re.escape(directory['path'])}.*has space for only", {"trouble": "space"})


def lost_quorum(fleet: Fleet, _: Traffic) -> Symptom:
    fleet.kill("index-a")
    fleet.kill("index-b")
    return Symptom("CairnIndexWithoutQuorum", "Start the missing index nodes", pages=True)


def cut_off_router(fleet: Fleet, traffic: Traffic) -> Symptom:
    """A router restarts after a crash, and reaches no index node. It serves with the configuration on its disk."""
    traffic.routers.remove("router-a")
    fleet.kill("router-a")
    settings = fleet.settings["router-a"]
    settings["index"] = [f"https://{fleet.dead_end}"]
    Path(settings["data_dir"], "index-members").unlink(missing_ok=True)
    fleet.start("router-a")
    fleet.wait_for_routers()
    traffic.routers.append("router-a")
    url = fleet.url("router-a")
    cause = "(?s)misses revoked keys.*stays at version 1 .*" + finding("cluster_configuration", url)
    return Symptom("CairnRouterCutOff", cause, {"instance": url.removeprefix("https://")})


def dead_router(fleet: Fleet, traffic: Traffic) -> Symptom:
    traffic.routers.remove("router-b")
    fleet.kill("router-b")
    return Symptom("CairnTargetDown", rf"{fleet.url('router-b').removeprefix('https://')} \(cairn-router\)")


def invalid_certificate(fleet: Fleet, _: Traffic) -> Symptom:
    (fleet.files / "hosts/a.invalid/tls.pem").write_text("<no value>\n")
    router = fleet.url("router-a").removeprefix("https://")
    return Symptom("CairnCredentialsRefused", r"tls\.pem.*\[credentials\]", {"instance": router})


def late_class(_: Fleet, traffic: Traffic) -> Symptom:
    """The few requests of the class `voice` get prompts whose prefill alone exceeds their SLO."""
    traffic.workloads["voice"].first_words = 2_800
    cause = "(?s)for chat in the class voice.*requests in the class voice of tenant support " + finding("prefill_exceeds_slo", "pool chat")
    return Symptom("CairnTargetsMissed", cause, {"pool": "chat", "class": "voice"})


def changing_prompt(_: Fleet, traffic: Traffic) -> Symptom:
    traffic.workloads["chat"].system_prompt_has_time = True
    return Symptom(None, "changed its system prompt.*tenant support.*" + finding("lost_hits_system_prompt", "pool chat"))


FAULTS: dict[str, Callable[[Fleet, Traffic], Symptom]] = {
    fault.__name__: fault
    for fault in (
        *(dead_engine, slow_engine, hung_engine, cut_streams, lost_events, broken_transfers),
        *(full_tier, lost_quorum, cut_off_router, dead_router, invalid_certificate, late_class, changing_prompt),
    )
}
