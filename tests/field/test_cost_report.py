"""The cost report has the engines' numbers of tokens."""

import json

import pytest
from mock_engine import MockEngine, Reply
from testkit import wait_until


@pytest.mark.parametrize("reported", [20, 5_000])
def test_report_has_the_prompt_tokens_of_the_usage(today, reported):
    usage = {"prompt_tokens": reported, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": reported - 4}}
    response = Reply(200, {"choices": [{"index": 0, "text": "a", "finish_reason": "length"}], "usage": usage})
    router = today.router([MockEngine(routes={"/v1/completions": lambda _: response})])
    assert router.complete({"model": "m", "prompt": "stone " * 200}).status == 200

    def counted():
        [account] = json.loads(today.run("report", "--json", "--router", router.url))["accounts"]
        return account if account["computed"] else None

    account = wait_until("the request is counted", counted)
    assert (account["prompt_tokens"], account["saved_tokens"]) == (reported, reported - 4)
    assert sum(cause["tokens"] for cause in account["computed"]) == 4
