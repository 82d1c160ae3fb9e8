"""Bodies that engines accept are accepted."""

from mock_engine import MockEngine
from testbed import Testbed

BODIES = (
    b'{"model": "m", "prompt": "hi", "max_tokens": 100.0}',
    b'{"model": "m", "prompt": "hi", "max_tokens": "100"}',
    b'{"model": "m", "prompt": "hi", "stream": "true"}',
    b'{"model": "m", "prompt": "hi", "stream": 1}',
    b'\xef\xbb\xbf{"model": "m", "prompt": "hi"}',
    b'{"model": "m", "prompt_embeds": "AAAA"}',
)


def test_bodies_that_vllm_accepts_are_accepted(bed: Testbed) -> None:
    router = bed.router([MockEngine("m")])
    rejected = [(body, response.status) for body in BODIES if (response := router.complete(body)).status != 200]
    assert not rejected, rejected
