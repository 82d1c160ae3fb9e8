#!/bin/sh
# Lists where a program is worse than the last release. `--help` lists the options.
tests=$(cd "$(dirname "$0")/.." && pwd)
PYTHONPATH=$tests:$tests/field:$tests/gateway exec ~/.cache/cairn/python/bin/python "$tests/last_release/compare.py" "$@"
