"""Two tenants give different images the same name. Real vLLM with SmolVLM must describe each tenant's own image."""

import base64
import json

import pytest
from client_names import CHAT, key_of, tenants
from processes import MODEL, Cluster, Engine, call, online, operators
from roles import toml

COLORS = {"red": b"\xff\0\0", "green": b"\0\xc0\0", "blue": b"\0\0\xff"}
ARGUMENTS = [
    *("--model", "HuggingFaceTB/SmolVLM-256M-Instruct", "--max-model-len", "1024", "--skip-mm-profiling"),
    # One tile for each image needs the least CPU time.
    *("--mm-processor-kwargs", '{"size": {"longest_edge": 512}, "do_image_splitting": false}', "--limit-mm-per-prompt", '{"image": 1}'),
]


def seen(url, tenant, name, color=None):
    """The color that the model sees in an image with this name, or the status of an error. Without a color, only the name is sent."""
    image = color and {"url": "data:image/x-portable-pixmap;base64," + base64.b64encode(b"P6 32 32 255\n" + COLORS[color] * 1024).decode()}
    question = "What color is this image? Answer in one word."
    parts = [{"type": "image_url", "image_url": image, "uuid": name}, {"type": "text", "text": question}]
    body = {"model": MODEL, "messages": [{"role": "user", "content": parts}], "max_tokens": 8, "temperature": 0, "cache_salt": tenant}
    status, _, response = call(url + CHAT, body, key_of(tenant), timeout=600)
    if status != 200:
        return status
    text = json.loads(response)["choices"][0]["message"]["content"]
    return next((color for color in COLORS if color in text.lower()), text)


@pytest.mark.soak
def test_tenants_get_answers_about_their_own_images(start, tmp_path, tmp_path_factory):
    engine = start(Engine("engine", tmp_path, arguments=ARGUMENTS, start_env=online(tmp_path_factory))).wait()
    # Without a router, the name wins over both the data and the salt.
    direct = [seen(engine.url, tenant, "direct", color) for tenant, color in [("a", "green"), ("b", "blue"), ("b", None)]]
    assert direct == ["green"] * 3
    settings = operators(tmp_path) + toml({"tenant": tenants(tmp_path)})
    first, second = start(Cluster([engine], index=1, router_extra=settings)).wait().router_urls
    assert seen(first, "a", "image-1", "red") == "red"
    assert [seen(first, tenant, name) for tenant, name in [("b", "image-1"), ("c", "image-1"), ("b", "direct")]] == [400] * 3
    assert seen(first, "b", "image-1", "blue") == "blue"
    assert [seen(second, tenant, "image-1") for tenant in "ab"] == ["red", "blue"]
