#!/bin/sh
# Runs the last release's own tests against the program under test: all, or the files and tests that the arguments name.
exec ~/.cache/cairn/python/bin/python -u "$(dirname "$0")/old_tests.py" "$@"
