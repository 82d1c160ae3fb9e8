#!/bin/sh
# Starts the reference fleet with the faults in the arguments, and keeps it running. `--help` lists the faults.
tests=$(cd "$(dirname "$0")/.." && pwd)
PYTHONPATH=$tests:$tests/field:$tests/gateway exec ~/.cache/cairn/python/bin/python "$tests/reference/keep_running.py" "$@"
