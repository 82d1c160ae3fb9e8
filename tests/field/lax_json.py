"""Bodies that only Python's JSON parser reads, and what an engine must get of them."""

import json
import random
from typing import Any

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"]
VALUES = {
    "NaN": "NaN",
    "infinities": "[Infinity,-Infinity]",
    "huge numbers": f"[1e999,-{'9' * 400}]",
    "escaped surrogates": r'{"\ude42":"cut \ud83d"}',
    "raw surrogate": '"cut \ud83d"',
    "200 levels": "[" * 200 + "]" * 200,
    "2,000 members": json.dumps(dict.fromkeys(map(str, range(2_000)), 0)),
}
PIECES = [*'{}[],:"\\ \n\0-+.eE019u\x7f\xa0\ufeff\ud83d\ude42\U0001f642', "NaN", "Infinity", "nan", r"\ud83d", r"\ude42", r"\u0041", "null"]
OWN = ("kv_transfer_params", "bootstrap_host")


def with_own_fields(value: str) -> str:
    """A body for any path. It has `value` in members that stay, and in members that only routers may set."""
    own = rf'"kv_transfer_params":{value},"bootstrap\u005fhost":"a","kv_transfer_params":1'
    members = value[1:-1] if value.startswith("{") else f'"y":{value}'
    prompts = '"prompt":"a","text":"a","input":"a","messages":[{"role":"user","content":"a"}]'
    return f'{{"model":"m",{prompts},"x":{value},{own},"vllm_xargs":{{{members},{own}}},{members}}}'


def is_forwarded(body: bytes, got: Any) -> bool:
    """Whether an engine got all of a body except the router's own fields."""
    sent = json.loads(body)
    for members in (sent, sent.get("vllm_xargs")):
        for name in OWN if isinstance(members, dict) else ():
            members.pop(name, None)
    # As text, because NaN is unequal to itself.
    return ascii(sent) == ascii(got)


def random_body(chance: random.Random) -> bytes:
    """A body in any encoding, often with a damaged value or a damaged byte."""
    value = chance.choice([value for value in VALUES.values() if len(value) < 100] + ['"a"', "-1.5e3", "[{},[]]"])
    for _ in range(chance.randrange(3)):
        at = chance.randrange(len(value) + 1)
        value = value[:at] + chance.choice(PIECES) + value[at + chance.randrange(2) :]
    inner = f'{{"y":{value},"bootstrap_host":1}}'
    text = chance.choice(["", " "]) + f'{{"model":"m","x":{value},"kv_transfer_params":{value},"vllm_xargs":{inner}}}'
    body = bytearray(text.encode(chance.choice(ENCODINGS), "surrogatepass"))
    if chance.random() < 0.2:
        at = chance.randrange(len(body))
        body[at : at + chance.randrange(2)] = chance.randbytes(1)
    return bytes(body)
