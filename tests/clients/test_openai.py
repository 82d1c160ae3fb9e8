"""Tests a router with the unmodified OpenAI SDK."""

import asyncio
import json
import unittest
import urllib.error
import urllib.request

import openai
import pytest

TOOLS = [{"type": "function", "function": {
    "name": "get_weather", "description": "Weather in a city",
    "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}}}]
QUESTION = [{"role": "user", "content": "What is a cairn? Grüße, 你好 🙂"}]


def raw(url, body, headers=None):
    """Sends a request body that the SDK can't produce. Returns status and parsed response body."""
    request = urllib.request.Request(url, data=body, headers={"content-type": "application/json", **(headers or {})})
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, json.loads(response.read())
    except urllib.error.HTTPError as error:
        return error.code, json.loads(error.read())


class Router(unittest.TestCase):
    @pytest.fixture(autouse=True)
    def connect(self, url):
        self.url, self.client = url, openai.OpenAI(base_url=url + "/v1", api_key="unused", max_retries=0, timeout=120)
        self.model = self.client.models.list().data[0].id

    def chat(self, **more):
        return self.client.chat.completions.create(**({"model": self.model, "messages": QUESTION, "max_tokens": 12} | more))

    def test_models_are_listed(self):
        models = self.client.models.list().data
        self.assertTrue(models and all(model.object == "model" for model in models))

    def test_chat_completion(self):
        response = self.chat()
        self.assertEqual(response.object, "chat.completion")
        self.assertEqual(response.choices[0].message.role, "assistant")
        self.assertTrue(response.choices[0].finish_reason in ("stop", "length"))
        self.assertEqual(response.usage.total_tokens, response.usage.prompt_tokens + response.usage.completion_tokens)
        self.assertGreater(response.usage.prompt_tokens, 5)

    def test_streamed_chat_equals_complete_response(self):
        complete = self.chat(temperature=0, seed=1)
        chunks = list(self.chat(temperature=0, seed=1, stream=True))
        text = "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices)
        self.assertEqual(text, complete.choices[0].message.content)
        self.assertTrue(any(chunk.choices and chunk.choices[0].finish_reason for chunk in chunks))
        self.assertTrue(all(chunk.usage is None for chunk in chunks), "the stream has usage although it wasn't requested")
        self.assertTrue(all(chunk.choices for chunk in chunks), "the stream has a chunk without choices although usage wasn't requested")

    def test_requested_usage_is_the_last_chunk(self):
        chunks = list(self.chat(stream=True, stream_options={"include_usage": True}))
        self.assertEqual(chunks[-1].choices, [])
        self.assertGreater(chunks[-1].usage.prompt_tokens, 5)

    def test_completions_of_text_and_token_ids(self):
        for prompt in ("Once upon a time", [300, 301, 302, 303]):
            params = {"model": self.model, "prompt": prompt, "max_tokens": 8, "temperature": 0, "seed": 1}
            complete = self.client.completions.create(**params)
            self.assertEqual(complete.object, "text_completion")
            streamed = "".join(chunk.choices[0].text for chunk in self.client.completions.create(**params, stream=True) if chunk.choices)
            self.assertEqual(streamed, complete.choices[0].text)

    def test_prompt_list_gives_one_choice_per_prompt(self):
        response = self.client.completions.create(model=self.model, prompt=["one", "two", "three"], max_tokens=2)
        self.assertEqual([choice.index for choice in response.choices], [0, 1, 2])

    def test_tools_are_forwarded(self):
        without = self.chat(max_tokens=1).usage.prompt_tokens
        with_tools = self.chat(max_tokens=1, tools=TOOLS, tool_choice="none").usage.prompt_tokens
        self.assertGreater(with_tools, without + 10, "the engine's chat template did not get the tools")
        call = {"id": "call_1", "type": "function", "function": {"name": "get_weather", "arguments": "{\"city\": \"Zürich\"}"}}
        history = QUESTION + [{"role": "assistant", "content": None, "tool_calls": [call]}, {"role": "tool", "tool_call_id": "call_1", "content": "rain"}]
        self.assertGreater(self.chat(messages=history, max_tokens=1).usage.prompt_tokens, without + 10)

    def test_unknown_fields_are_forwarded(self):
        response = self.chat(extra_body={"min_tokens": 5, "ignore_eos": True}, max_tokens=5)
        self.assertEqual(response.usage.completion_tokens, 5)

    def test_n_is_forwarded(self):
        try:
            self.assertEqual(len(self.chat(n=2, temperature=1).choices), 2)
        except openai.BadRequestError as error:
            self.assertIn("n", error.message)

    def test_content_parts_and_string_give_equal_prompts(self):
        parts = [{"role": "user", "content": [{"type": "text", "text": QUESTION[0]["content"]}]}]
        self.assertEqual(self.chat(messages=parts).usage.prompt_tokens, self.chat().usage.prompt_tokens)

    def test_repeated_long_prefix_is_cached(self):
        rules = "Rule: be kind, be brief, cite a source. " * 420  # over 4,000 tokens
        used = [self.chat(messages=[{"role": "system", "content": rules}, {"role": "user", "content": text}], max_tokens=2).usage
                for text in ("first question", "second question", "third question")]
        self.assertGreater(used[0].prompt_tokens, 4_000)
        cached = [(u.prompt_tokens_details.cached_tokens if u.prompt_tokens_details else 0) or 0 for u in used]
        self.assertGreater(max(cached[1:]), 3_500, f"cached tokens were {cached}; does the engine report them (--enable-prompt-tokens-details)?")

    def test_unknown_model_is_rejected_with_404(self):
        with self.assertRaises(openai.NotFoundError) as caught:
            self.chat(model="no-such-model")
        self.assertIn("no-such-model", caught.exception.message)
        self.assertIsNotNone(caught.exception.type)

    def test_invalid_messages_are_rejected_with_400(self):
        for messages in ([], [{"role": "user", "content": 5}], [{"content": "no role"}]):
            with self.assertRaises(openai.BadRequestError) as caught:
                self.chat(messages=messages)
            self.assertTrue(caught.exception.message)

    def test_prompt_beyond_context_length_is_rejected_with_400(self):
        long = [{"role": "user", "content": "word " * 200_000}]
        for stream in (False, True):
            with self.assertRaises(openai.BadRequestError) as caught:
                response = self.chat(messages=long, stream=stream)
                list(response if stream else [])
            self.assertRegex(caught.exception.message, r"\d{3,}")

    def test_malformed_bodies_are_rejected_with_400(self):
        bodies = [
            b"{", b"[]", b"null", b'{"model": "x"', b'{"model": ' + json.dumps(self.model).encode() + b', "messages": [{"role": "user", "content": "\xff\xfe"}]}',
            b'{"model": ' + json.dumps(self.model).encode() + b', "messages": [{"role": "user", "content": "\\ud83e"}]}']
        for body in bodies:
            for _ in range(2):
                status, response = raw(self.url + "/v1/chat/completions", body)
                self.assertEqual(status, 400, body)
                self.assertTrue(response["error"]["message"], body)

    def test_router_serves_requests_after_aborted_streams(self):
        for _ in range(5):
            with self.chat(stream=True, max_tokens=200, extra_body={"ignore_eos": True}) as stream:
                next(iter(stream))
        self.assertTrue(self.chat().choices)

    def test_concurrent_requests_complete(self):
        async def everything():
            async with openai.AsyncOpenAI(base_url=self.url + "/v1", api_key="unused", max_retries=0, timeout=120) as many:
                requests = [many.chat.completions.create(model=self.model, messages=QUESTION, max_tokens=4) for _ in range(32)]
                return await asyncio.gather(*requests)

        self.assertEqual(len(asyncio.run(everything())), 32)
