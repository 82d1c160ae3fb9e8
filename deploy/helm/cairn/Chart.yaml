apiVersion: v2
name: cairn
description: Routes LLM requests to the vLLM or SGLang engine that has their prefix cached
type: application
version: 0.12.0
appVersion: 0.12.0
# The preStop action `sleep` needs no shell in the image.
kubeVersion: ">=1.30.0-0"
keywords: [llm, inference, vllm, sglang, kv-cache, router]
