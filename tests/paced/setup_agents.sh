#!/usr/bin/env bash
# Installs Claude Code, Codex and opencode from npm into ~/.cache/cairn/agents. Later runs reuse the installation.
set -euo pipefail

dir=$HOME/.cache/cairn/agents
npm install --loglevel error --prefer-offline --no-audit --no-fund --ignore-scripts --prefix "$dir" \
    @anthropic-ai/claude-code@2.1.361 @openai/codex@0.183.0 opencode-ai@1.19.6
# Each of these scripts links the program for this platform.
(cd "$dir/node_modules/@anthropic-ai/claude-code" && node install.cjs)
(cd "$dir/node_modules/opencode-ai" && node postinstall.mjs)
echo "the coding agents are installed in $dir"
