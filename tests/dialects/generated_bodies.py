"""Generates bodies of chats, `/v1/messages` and `/v1/responses`, in the forms that clients send."""

import base64
import json
import random
from typing import Any

from prompts import TEXTS

Json = dict[str, Any]
NUMBERS = [0.21291890726713458, 1e-05, 10**20, -(2**63) - 1, 1e16, 2.0, -0.0, 5e-324, 7]
PIXELS = base64.b64encode(b"P6 64 64 255\n" + b"\xff\0\0" * 64 * 64).decode()
IMAGE_TYPE = "image/x-portable-pixmap"
IMAGE_URL = f"data:{IMAGE_TYPE};base64,{PIXELS}"


class Generator:
    """Each method with the name of an API returns a body without `model` and the limit of its answer."""

    def __init__(self, seed: str, has_images: bool, has_odd_schemas: bool = True) -> None:
        self.rng = random.Random(seed)
        self.has_images = has_images
        # SGLang rewrites schemas with unknown types, or with definitions in their parts.
        self.has_odd_schemas = has_odd_schemas

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def maybe(self, probability: float, **members: list[Any]) -> Json:
        """Each member with this probability, and with one of its values."""
        return {name: self.rng.choice(values) for name, values in members.items() if self.chance(probability)}

    def text(self) -> str:
        return str(self.rng.choice(TEXTS)[:80])

    def value(self, depth: int = 0) -> Any:
        kind = self.rng.randrange(7 if depth < 2 else 5)
        if kind == 5:
            return [self.value(depth + 1) for _ in range(self.rng.randrange(3))]
        if kind == 6:
            return {f"k{n}": self.value(depth + 1) for n in range(self.rng.randrange(3))}
        return [self.rng.choice(NUMBERS), self.rng.random() * 10 ** self.rng.randrange(-9, 22), self.text(), self.chance(0.5), None][kind]

    def content(self, text_type: str = "text", image: Json | None = None) -> str | list[Json]:
        """A text, or parts. `image` may be among these."""
        parts = [{"type": text_type, "text": self.text()} for _ in range(self.rng.randrange(1, 3))]
        if image and self.has_images and self.chance(0.08):
            parts.insert(self.rng.randrange(len(parts) + 1), image)
            return parts
        return self.text() if self.chance(0.5) else parts

    def schema(self, depth: int = 0) -> Json:
        schema = {"type": "number", "minimum": self.rng.choice(NUMBERS), "default": self.value()}
        if not self.has_odd_schemas:
            return schema
        schema |= self.maybe(0.2, type=["int32", "VARCHAR(9)", ["str", "null", "text"]])
        if depth < 2 and self.chance(0.4):
            member, names = self.rng.choice(["$defs", "$defs", "definitions"]), self.rng.sample(["A", "B", "C", "d/e f"], 2)
            pointers = [{"$ref": f"#/{member}/{name.replace('/', '~1').replace(' ', '%20')}"} for name in names]
            schema[member] = {names[0]: self.schema(depth + 1) | self.maybe(0.5, items=pointers), names[1]: {"type": "string"}}
            schema |= self.maybe(0.8, anyOf=[pointers[:1], pointers[::-1]]) | self.maybe(0.1, id=["x"])
        return schema

    def functions(self, schema_name: str) -> list[Json]:
        def function(n: int) -> Json:
            schema = self.maybe(0.9, type=["object"]) | {"properties": {"a": self.schema()}}
            members = {"name": f"f{n}", schema_name: schema} | self.maybe(0.8, description=[self.text(), self.text(), ""])
            members |= self.maybe(0.3, strict=[True, False]) | self.maybe(0.1, defer_loading=[True, False])
            return dict(self.rng.sample(list(members.items()), len(members)))

        return [function(n) for n in range(self.rng.randrange(4))]

    def calls(self, turn: int) -> list[tuple[str, Json]]:
        """The ids and arguments of one answer's tool calls."""
        return [(f"c{turn}{n}", {"b": self.value(), "a": self.value()}) for n in range(self.rng.randrange(3))]

    def chat(self) -> Json:
        image = {"type": "image_url", "image_url": {"url": IMAGE_URL}}
        messages: list[Json] = [{"role": self.rng.choice(["system", "system", "developer"]), "content": self.content()}] * self.chance(0.7)
        messages.append({"role": "user", "content": self.content(image=image)})
        for turn in range(self.rng.randrange(4)):
            calls = self.calls(turn)
            answer: Json = {"role": "assistant", "content": None if calls and self.chance(0.5) else self.content()}
            answer |= self.maybe(0.25, reasoning=[self.text()], reasoning_content=[self.text()])
            if isinstance(answer["content"], list) and self.chance(0.2):
                answer["content"].insert(0, {"type": "thinking", "thinking": self.text()})
            if calls:
                answer["tool_calls"] = [
                    {"id": name, "type": "function", "function": {"name": "f0", "arguments": json.dumps(given)}} for name, given in calls
                ]
            messages.append(answer)
            messages += [{"role": "tool", "tool_call_id": name, "content": self.content(image=image)} for name, _ in calls]
            if not calls and self.chance(0.85):
                messages.append({"role": "user", "content": self.content(image=image)})
            if self.chance(0.05):
                messages.append({"role": "system", "content": self.content()})
        body: Json = {"messages": messages} | self.maybe(0.2, reasoning_effort=["low", "high", "none"])
        body |= self.maybe(0.15, chat_template_kwargs=[{"enable_thinking": False}, {"enable_thinking": True}, {"reasoning_effort": "low"}])
        body |= self.maybe(0.1, thinking=[{"type": "disabled"}, {"type": "enabled", "effort": "low"}])
        if messages[-1]["role"] == "assistant" and self.chance(0.4):
            body |= {"continue_final_message": True, "add_generation_prompt": False}
        if functions := self.functions("parameters"):
            body["tools"] = [{"type": "function", "function": function} | self.maybe(0.1, defer_loading=[True]) for function in functions]
            body |= self.maybe(0.4, tool_choice=["auto", "none", "required", {"type": "function", "function": {"name": "f0"}}])
        return body

    def messages(self) -> Json:
        image = {"type": "image", "source": {"type": "base64", "media_type": IMAGE_TYPE, "data": PIXELS}}
        functions = self.functions("input_schema")
        messages: list[Json] = [{"role": "user", "content": self.content(image=image)}]
        for turn in range(self.rng.randrange(4)):
            if self.chance(0.15):
                messages.append({"role": "system", "content": self.content()} | self.maybe(0.3, clear_at=["next_user_message"]))
            calls = self.calls(turn)
            blocks: list[Json] = [{"type": "thinking", "thinking": self.text(), "signature": "s"}] * self.chance(0.25)
            blocks += [{"type": "text", "text": self.text()} for _ in range(self.rng.randrange(not calls, 3))]
            blocks += [{"type": "tool_use", "id": name, "name": "f0", "input": given} for name, given in calls]
            messages.append({"role": "assistant", "content": blocks})
            results: list[Json] = []
            for name, _ in calls:
                found = [{"type": "text", "text": self.text()}, {"type": "tool_reference", "tool_name": "f0"}]
                content = found if functions and self.chance(0.1) else self.content(image=image)
                results.append({"type": "tool_result", "tool_use_id": name} | self.maybe(0.9, content=[content]))
            reminder = {"type": "text", "text": self.text(), "cache_control": {"type": "ephemeral"}}
            if results:
                messages.append({"role": "user", "content": results + [reminder] * self.chance(0.3)})
            elif self.chance(0.85):
                messages.append({"role": "user", "content": self.content(image=image)})
            else:
                break
        billed = [{"type": "text", "text": text} for text in ("x-anthropic-billing-header: cc_version=2", self.text(), self.text())]
        body: Json = {"messages": messages} | self.maybe(0.8, system=[self.content(), billed])
        body |= self.maybe(0.2, output_config=[{"effort": level} for level in ("low", "high", "xhigh")])
        body |= self.maybe(0.2, thinking=[{"type": "disabled"}, {"type": "adaptive"}])
        body |= self.maybe(0.05, chat_template_kwargs=[{"enable_thinking": False}])
        if functions:
            body["tools"] = [function | self.maybe(0.1, type=["custom"], cache_control=[{"type": "ephemeral"}]) for function in functions]
            body |= self.maybe(0.4, tool_choice=[{"type": "auto"}, {"type": "none"}, {"type": "any"}, {"type": "tool", "name": "f0"}])
        return body

    def responses(self) -> Json:
        image = {"type": "input_image", "image_url": IMAGE_URL, "detail": "auto"}

        def said(role: str, image: Json | None = None) -> Json:
            return self.maybe(0.5, type=["message"]) | {"role": role, "content": self.content("input_text", image)}

        items = [said(self.rng.choice(["system", "developer"]))] * self.chance(0.3) + [said("user", image)]
        for turn in range(self.rng.randrange(4)):
            calls = self.calls(turn)
            if self.chance(0.3):
                thought = {"type": "reasoning", "id": f"r{turn}", "content": [{"type": "reasoning_text", "text": self.text()}]}
                items.append(thought | {"summary": [{"type": "summary_text", "text": self.text()}] * self.chance(0.3)})
            for _ in range(self.rng.choice([0, 1, 1, 1, 2] if calls else [1])):
                parts = [{"type": "output_text", "text": self.text(), "annotations": []} for _ in range(1 + self.chance(0.15))]
                whole = {"type": "message", "id": f"m{turn}", "status": "completed", "role": "assistant", "content": parts}
                answer: Json = whole if self.chance(0.7) else {"role": "assistant", "content": self.text()}
                items.append(answer | self.maybe(0.2, phase=["commentary" if calls else "final_answer"]))
            called = {"type": "function_call", "name": "f0"} | self.maybe(0.3, namespace=["goals"])
            items += [called | {"call_id": name, "arguments": json.dumps(given)} for name, given in calls]
            for name, _ in calls:
                output = self.content("input_text", image) if self.chance(0.3) else self.text()
                items.append({"type": "function_call_output", "call_id": name, "output": output})
            items += [said("user", image)] * (not calls) + [said("developer")] * self.chance(0.05)
        body: Json = {"input": self.text() if self.chance(0.1) else items, "store": False} | self.maybe(0.6, instructions=[self.text()])
        body |= self.maybe(0.3, reasoning=[{"effort": "low"}, {"effort": "high"}, {"effort": "none"}, {"summary": "auto"}])
        body |= self.maybe(0.1, chat_template_kwargs=[{"enable_thinking": False}, {"reasoning_effort": "low"}])
        if functions := self.functions("parameters"):
            body["tools"] = [{"type": "function"} | function for function in functions]
            # Codex sends these in each request.
            goals = {"type": "namespace", "name": "goals", "description": self.text(), "tools": list(body["tools"])}
            body["tools"] += [goals] * self.chance(0.4) + [{"type": "web_search", "external_web_access": False}] * self.chance(0.4)
            body |= self.maybe(0.4, tool_choice=["auto", "none", "required", {"type": "function", "name": "f0"}])
        return body
