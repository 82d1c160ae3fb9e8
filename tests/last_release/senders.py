"""Generated applications, and what each of their users sends."""

import itertools
import json
import random
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from contents import MEDIA, Part, media_part, prose, table, text_part
from families import CHAT, TRANSCRIPTIONS

# The first sender of an input sets the load.
UPLOADS, MEDIA_CHATS, CATALOGUE, CHATS, AGENTS = MAIN_KINDS = "uploads", "media chats", "catalogue", "chats", "agents"
# The others have few users.
QUESTIONS, NEWCOMERS, TOO_LONG = "questions", "newcomers", "too long"
TABLE_TOKENS = 30_000
# Above this size, a router passes a form on while it arrives.
UPLOAD_START_BYTES = 80_000
UPLOAD_BYTES_PER_S = 20_000
# Above each engine's context length.
TOO_MANY_TOKENS = 40_000


@dataclass(frozen=True)
class Sender:
    """An application. Each user sends a request, waits for the response, and pauses."""

    kind: str
    users: int
    # Users begin between these seconds.
    begin_s: tuple[float, float]
    pause_s: float = 0
    prompt_tokens: int = 0
    output_tokens: int = 0
    is_streamed: bool = False
    # What the client's SDK says of its timeout; 0 for nothing.
    timeout_s: int = 0
    # The kind and the size of the media item in each prompt, and whether the item precedes the text.
    media: str = ""
    media_tokens: int = 0
    is_media_first: bool = False
    upload_s: int = 0

    def __str__(self) -> str:
        return f"{self.kind} ({self.users} users, {'streams' if self.is_streamed else 'no streams'})"

    def right_status(self) -> int:
        return 400 if self.kind == TOO_LONG else 200


@dataclass(frozen=True)
class Call:
    path: str
    headers: dict[str, str]
    body: bytes | Iterable[bytes]


def draw_main_sender(kind: str, draw: random.Random) -> Sender:
    is_streamed = draw.random() < 0.5
    if kind == UPLOADS:
        return Sender(kind, users=draw.choice([6, 12, 12]), begin_s=(0, 1), upload_s=draw.choice([8, 16, 30]))
    if kind == AGENTS:
        return Sender(kind, users=16, begin_s=(0, 7), pause_s=1.5, prompt_tokens=1_500, output_tokens=2, is_streamed=is_streamed)

    prompt_tokens = draw.choice([1_000, 2_000])
    if kind == CHATS:
        return Sender(kind, users=24, begin_s=(0, 3), prompt_tokens=prompt_tokens, output_tokens=70, is_streamed=is_streamed)

    is_catalogue = kind == CATALOGUE
    return Sender(
        kind,
        # Another user's open request would correct a wrong size of the item.
        users=1 if is_catalogue else 24,
        begin_s=(0, 1 if is_catalogue else 3),
        pause_s=0.4 if is_catalogue else 0,
        prompt_tokens=200 if is_catalogue else prompt_tokens,
        output_tokens=4 if is_catalogue else 70,
        is_streamed=is_streamed,
        media=draw.choice(["image_url", *MEDIA]),
        media_tokens=draw.choice([64, 256, 256, 1_200]),
        is_media_first=draw.random() < 0.6,
    )


def draw_other_senders(main: Sender, draw: random.Random) -> list[Sender]:
    """Those that come later meet a router that has learned the main load."""
    late_s = main.begin_s[1] + 3
    begin_s = late_s, late_s + 2
    is_streamed = draw.random() < 0.5
    senders = [Sender(QUESTIONS, users=2, begin_s=(2, 3), pause_s=1, prompt_tokens=100, output_tokens=8, is_streamed=is_streamed)]

    # Each user of these sends one request.
    for kind in draw.choice([[NEWCOMERS], [TOO_LONG], [NEWCOMERS, TOO_LONG]]):
        is_streamed = draw.random() < 0.25
        timeout_s = draw.choice([0, 32, 600])
        senders.append(Sender(kind, 5, begin_s, prompt_tokens=1_200, output_tokens=4, is_streamed=is_streamed, timeout_s=timeout_s))
    return senders


def calls_of(sender: Sender, user: int, details: str) -> Iterator[Call]:
    """The same arguments give the same calls. `details` seeds them."""
    draw = random.Random(f"{details} {sender.kind} {user}")
    if sender.kind == UPLOADS:
        yield Call(TRANSCRIPTIONS, {"content-type": "multipart/form-data; boundary=b"}, slow_form(sender.upload_s))
    elif sender.kind in (NEWCOMERS, TOO_LONG):
        yield chat(sender, [prose(sender.prompt_tokens, draw)])
    elif sender.kind == AGENTS:
        turns: list[str | list[Part]] = [prose(sender.prompt_tokens, draw)]
        while True:
            yield chat(sender, turns)
            turns += [prose(sender.output_tokens, draw), prose(16, draw)]
    else:
        # One prompt of a catalogue has a table.
        table_turn = draw.randint(1, 3) if sender.kind == CATALOGUE else None
        for turn in itertools.count():
            # All prompts of a catalogue have the same item.
            draw_item = random.Random(details) if sender.kind == CATALOGUE else draw
            yield chat(sender, [first_turn(sender, turn == table_turn, draw, draw_item)])


def first_turn(sender: Sender, has_table: bool, draw: random.Random, draw_item: random.Random) -> str | list[Part]:
    text = prose(round(sender.prompt_tokens * draw.uniform(0.8, 1.2)), draw)
    if not sender.media:
        return text

    parts = [text_part(text)]
    parts.insert(0 if sender.is_media_first else 1, media_part(sender.media, sender.media_tokens, draw_item))
    if has_table:
        parts.append(text_part(table(TABLE_TOKENS, draw)))
    return parts


def chat(sender: Sender, turns: list[str | list[Part]]) -> Call:
    body: dict[str, object] = {
        "model": "m",
        "messages": [{"role": "assistant" if number % 2 else "user", "content": turn} for number, turn in enumerate(turns)],
        "max_tokens": TOO_MANY_TOKENS if sender.kind == TOO_LONG else sender.output_tokens,
        "ignore_eos": True,
    }
    if sender.is_streamed:
        body |= {"stream": True, "stream_options": {"include_usage": True}}

    headers = {"content-type": "application/json"}
    if sender.timeout_s:
        headers["x-stainless-timeout"] = str(sender.timeout_s)
    return Call(CHAT, headers, json.dumps(body).encode())


def slow_form(seconds: int) -> Iterator[bytes]:
    field = b"--b\r\ncontent-disposition: form-data; name="
    yield field + b'"model"\r\n\r\nm\r\n' + field + b'"file"; filename="a.wav"\r\n\r\n' + bytes(UPLOAD_START_BYTES)
    for _ in range(seconds):
        time.sleep(1)
        yield bytes(UPLOAD_BYTES_PER_S)
    yield b"\r\n--b--\r\n"
