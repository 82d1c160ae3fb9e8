"""Draws the README's chart as SVG: the engines that a plain balancer, the best rival and Cairn need for each load."""

from html import escape
from typing import NamedTuple

WIDTH, MARGIN = 860, 20
# The bars begin here, and the longest ends there. The rest of the width is for its number.
BARS_LEFT, BARS_RIGHT = 320, 730
BAR_HEIGHT, BAR_PITCH, GROUP_GAP, HEAD_HEIGHT = 14, 16, 11, 88
SIDES = {"balancer": "plain load balancer", "rival": "best tuned cache-aware rival", "cairn": "Cairn"}
TITLE = "Engines needed to meet the same latency SLOs (fewer is better)"
SUBTITLE = "The engines are simulated. Each load replays an hour of public traffic. The coding agents don't wait for their answers."
# The chart has its own background, because a page's theme can differ from the one that the browser prefers.
STYLE = """
text { font: 13px system-ui, -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 16px } .title, .strong { font-weight: 600 } .note { fill: #59636e }
.card { fill: #fff; stroke: #d1d9e0 } .balancer { fill: #afb8c1 } .rival { fill: #e09a3e } .cairn { fill: #1f6fd6 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .note { fill: #9198a1 }
  .card { fill: #0d1117; stroke: #3d444d } .balancer { fill: #656c76 } .cairn { fill: #4493f8 }
}
"""


class Counts(NamedTuple):
    """The engines that each side needs for one load."""

    load: str
    tpot_ms: int
    cairn: int
    rival: int
    balancer: int
    # Otherwise `balancer` is the largest fleet that was tried.
    balancer_is_enough: bool


def text(x: int, y: int, words: str, style: str = "") -> str:
    return f'<text x="{x}" y="{y}" class="{style}">{escape(words)}</text>'


def legend(y: int) -> list[str]:
    shapes, x = [], MARGIN
    for side, name in SIDES.items():
        shapes += [f'<rect x="{x}" y="{y - 11}" width="12" height="12" class="{side}"/>', text(x + 18, y, name)]
        # An estimate of the name's width, which depends on the reader's fonts.
        x += 42 + 7 * len(name)
    return shapes


def bar(side: str, top: int, length: int, is_open: bool) -> str:
    """An open bar ends in an arrow, because the real count lies beyond it."""
    half = BAR_HEIGHT // 2
    end = f"l{half} {half}l-{half} {half}" if is_open else f"v{BAR_HEIGHT}"
    return f'<path d="M{BARS_LEFT} {top}h{length}{end}h-{length}z" class="{side}"/>'


def group(counts: Counts, top: int, most: int) -> list[str]:
    shapes = [text(MARGIN, top + 20, counts.load), text(MARGIN, top + 37, f"TPOT SLO of {counts.tpot_ms} ms", "note")]
    for side, engines in zip(SIDES, (counts.balancer, counts.rival, counts.cairn), strict=True):
        length = (BARS_RIGHT - BARS_LEFT) * engines // most
        is_open = side == "balancer" and not counts.balancer_is_enough
        number = f"more than {engines}" if is_open else str(engines)
        shapes.append(bar(side, top, length, is_open))
        shapes.append(text(BARS_LEFT + length + (13 if is_open else 6), top + 12, number, "strong" if side == "cairn" else ""))
        top += BAR_PITCH
    return shapes


def chart(loads: list[Counts]) -> str:
    pitch = len(SIDES) * BAR_PITCH + GROUP_GAP
    height = HEAD_HEIGHT + len(loads) * pitch
    most = max(max(each.cairn, each.rival, each.balancer) for each in loads)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img">',
        f"<title>{TITLE}</title>",
        f"<style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6" class="card"/>',
        text(MARGIN, 28, TITLE, "title"),
        text(MARGIN, 48, SUBTITLE, "note"),
        *legend(72),
    ]
    for number, counts in enumerate(loads):
        lines += group(counts, HEAD_HEIGHT + number * pitch, most)
    return "\n".join([*lines, "</svg>\n"])
