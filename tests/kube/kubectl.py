"""kubectl for the cluster that a test starts. Its nodes have no kubelet, so `exec` and `run -i` take another way."""

import base64
import json
import os
import subprocess
import sys
from typing import Any


def run_with_input(name: str, pod: Any) -> None:
    """Runs a Pod to its end. Its argument `-` becomes a file with this program's standard input."""
    data = {"input": base64.b64encode(sys.stdin.buffer.read()).decode()}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}
    pod["kind"] = "Pod"
    pod.setdefault("metadata", {})["name"] = name
    pod["spec"]["volumes"].append({"name": "input", "secret": {"secretName": name}})
    container = pod["spec"]["containers"][0]
    container["volumeMounts"].append({"name": "input", "mountPath": "/input"})
    container["args"] = ["/input/input" if word == "-" else word for word in container["args"]]
    for item in (secret, pod):
        subprocess.run(["kubectl", "create", "-f", "-"], input=json.dumps(item), text=True, check=True)
    subprocess.run(["kubectl", "wait", f"pod/{name}", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=120s"], check=True)
    subprocess.run(["kubectl", "delete", f"pod/{name}", f"secret/{name}"], check=True)


def main(words: list[str]) -> None:
    match words:
        case ["-n", _, "exec", pod, "--", "cairn", *arguments]:
            os.execv(sys.executable, [sys.executable, os.environ["PODRUN"], "exec", pod, "--", "/usr/bin/cairn", *arguments])
        case ["-n", _, "run", name, *_, overrides] if overrides.startswith("--overrides="):
            run_with_input(name, json.loads(overrides.removeprefix("--overrides=")))
        case _:
            os.execvp("kubectl", ["kubectl", *words])


if __name__ == "__main__":
    main(sys.argv[1:])
