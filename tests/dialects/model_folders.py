"""Two models without weights. Their chat templates show every field that an engine passes, in the ways that public templates do."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

TOOLS = "{%- for tool in tools or [] %}{{ tool | tojson }}{{ tool.function.parameters }}{% endfor %}"
CALLS = """
{%- for call in m.tool_calls or [] %}{{ call.id }}{{ call.function.name }}{{ call.function.arguments | tojson }}
{%- for name, value in call.function.arguments | items %}{{ name }}={{ value | string }};{{ value }}{% endfor %}
{%- endfor %}{{ m.tool_call_id or '' }}<|im_end|>
"""
ANSWER = """
{%- if add_generation_prompt %}<|im_start|>assistant {{ reasoning_effort or '' }}
{%- if enable_thinking is defined and enable_thinking is false %}<think></think>{% endif %}{% endif %}"""
# It takes texts, and a system message only at the start.
TEXT_TEMPLATE = (
    "{{- bos_token }}"
    + TOOLS
    + """
{%- for m in messages %}
{%- if m.role == 'system' and not loop.first %}{{ raise_exception('the system message must be first') }}{% endif %}
<|im_start|>{{ m.role }} {{ m.reasoning_content or '' }}|{{ m.content or '' }}"""
    + CALLS
    + "{%- endfor %}"
    + ANSWER
)
# It takes lists of parts, and system messages everywhere.
VISION_TEMPLATE = (
    TOOLS
    + """
{%- for m in messages %}<|im_start|>{{ m.role }} {{ m.reasoning_content or '' }}|
{%- if m.content is string %}{{ m.content }}{% else %}{% for part in m.content or [] %}
{%- if part.type == 'image' %}<|vision_start|><|image_pad|><|vision_end|>{% else %}[{{ part.text or part.name }}]{% endif %}
{%- endfor %}{% endif %}"""
    + CALLS
    + "{%- endfor %}"
    + ANSWER
)


def edit(path: Path, change: Callable[[Any], Any]) -> None:
    path.write_text(json.dumps(change(json.loads(path.read_text()))))


def copy(tiny: Path, folder: Path, template: str) -> None:
    shutil.copytree(tiny, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    edit(folder / "tokenizer_config.json", lambda config: config | {"chat_template": template})


def write_text_model(tiny: Path, folder: Path) -> None:
    """`tiny` is the model of tests/real/setup.sh."""
    copy(tiny, folder, TEXT_TEMPLATE)


def write_vision_model(tiny: Path, folder: Path) -> None:
    """Qwen3-VL with the tokenizer of `tiny`."""
    copy(tiny, folder, VISION_TEMPLATE)
    text = json.loads((tiny / "config.json").read_text())
    first = text["vocab_size"]
    marks = {"vision_start": "<|vision_start|>", "vision_end": "<|vision_end|>", "image": "<|image_pad|>", "video": "<|video_pad|>"}

    def with_marks(tokenizer: Any) -> Any:
        known = tokenizer["added_tokens"]
        last = max(*tokenizer["model"]["vocab"].values(), *(token["id"] for token in known))
        assert last + 1 == first
        known += [known[0] | {"id": first + at, "content": mark} for at, mark in enumerate(marks.values())]
        # As in Qwen's own. With a token at the start, SGLang's ids are an exception of docs/tokens.md.
        return tokenizer | {"post_processor": None}

    edit(folder / "tokenizer.json", with_marks)
    del text["architectures"]
    text |= {"model_type": "qwen3_vl_text", "vocab_size": first + len(marks)}
    text["rope_scaling"] = {"rope_type": "default", "mrope_section": [12, 10, 10], "mrope_interleaved": True}
    patches = {"patch_size": 16, "temporal_patch_size": 2}
    config = {"architectures": ["Qwen3VLForConditionalGeneration"], "model_type": "qwen3_vl", "text_config": text}
    config["vision_config"] = patches | {"depth": 1, "deepstack_visual_indexes": [0], "spatial_merge_size": 2, "out_hidden_size": 256}
    config |= {f"{name}_token_id": first + at for at, name in enumerate(marks)}
    processor = patches | {"merge_size": 2, "size": {"shortest_edge": 4096, "longest_edge": 16384}, "processor_class": "Qwen3VLProcessor"}
    for name, content in {
        "config": config,
        "preprocessor_config": processor | {"image_processor_type": "Qwen2VLImageProcessor"},
        "video_preprocessor_config": processor | {"video_processor_type": "Qwen3VLVideoProcessor"},
    }.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    (folder / "chat_template.jinja").write_text(VISION_TEMPLATE)
