"""Prose, tables and media with a known number of tokens in the simulated engines' tokenizer."""

import base64
import functools
import json
import random
import re
from typing import Any

from testkit import ROOT

TOKENIZER = ROOT / "crates/tokens/assets"
# The media type of each kind of a chat's parts.
MEDIA = {"image_url": "image/png", "audio_url": "audio/wav", "video_url": "video/mp4"}
SIZE_BYTES = 2
Part = dict[str, Any]


@functools.cache
def words() -> list[str]:
    """Each is one token of five or six bytes, as in English."""
    vocabulary = json.loads((TOKENIZER / "tokenizer.json").read_text())["model"]["vocab"]
    return sorted(f" {token[1:]}" for token in vocabulary if re.fullmatch("Ġ[a-z]{4,5}", token))


def prose(tokens: int, draw: random.Random) -> str:
    return "".join(draw.choices(words(), k=tokens))


def table(tokens: int, draw: random.Random) -> str:
    """Each byte is a token, so an estimate from the length is far too low."""
    return "".join(f"{digit}," for digit in draw.choices("0123456789", k=tokens // 2))


def text_part(text: str) -> Part:
    return {"type": "text", "text": text}


def media_part(kind: str, tokens: int, draw: random.Random) -> Part:
    """A new item. Its data begins with its size, which only `as_text` reads."""
    data = base64.b64encode(tokens.to_bytes(SIZE_BYTES) + draw.randbytes(300)).decode()
    return {"type": kind, kind: {"url": f"data:{MEDIA[kind]};base64,{data}"}}


def as_text(part: Part) -> str:
    """What an engine's processor makes of a part. Equal items give equal tokens."""
    if part["type"] == "text":
        return str(part["text"])
    data = base64.b64decode(part[part["type"]]["url"].partition(",")[2])
    return prose(int.from_bytes(data[:SIZE_BYTES]), random.Random(data))
