"""The manual stays short enough to read. The design decisions in docs/adr don't count."""

from testkit import ROOT

WORDS_MAX = 60_500


def test_manual_is_within_its_word_limit():
    """Counts as `cat docs/*.md | wc -w` does."""
    words = {page.name: len(page.read_text().split()) for page in ROOT.glob("docs/*.md")}
    total = sum(words.values())
    assert 0 < total <= WORDS_MAX, f"the manual has {total:,} words, and may have {WORDS_MAX:,}; cut what it says twice. By page: {words}"
