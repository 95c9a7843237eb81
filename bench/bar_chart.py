"""The SVG bar chart that compares contestants, for light and dark pages."""

from dataclasses import dataclass
from html import escape
from typing import Final
lazy from collections.abc import Mapping, Sequence

_WIDTH: Final = 540
_LEFT: Final = 202
_LONGEST: Final = 246
_ROW: Final = 22
_STYLE: Final = """<style>
svg { --paper: #fff; --ink: #1f2328; --own: #0b6e99; --other: #9aa4ae; }
@media (prefers-color-scheme: dark) {
  svg { --paper: #0d1117; --ink: #e6edf3; --own: #58a6ff; --other: #656d76; }
}
text { font: 14px sans-serif; fill: var(--ink); }
.title { font-weight: bold; }
.better { text-anchor: end; font-size: 12px; }
.note { font-size: 12px; }
.paper { fill: var(--paper); }
.own { fill: var(--own); }
.other { fill: var(--other); }
</style>"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bars:
    """One quantity, on its own scale from zero.

    Attributes:
        title: the quantity and its conditions.
        unit: follows each value.
        values: by contestant. Those whose name begins with the first one's are
            highlighted.
        more_is_better: the direction, which the chart states.

    """

    title: str
    unit: str
    values: Mapping[str, float]
    more_is_better: bool = False


def bar_chart(groups: Sequence[Bars], notes: Sequence[str] = ()) -> str:
    """Return an SVG with the groups one below the other; omit empty ones.

    Each note is one line at the bottom.
    """
    parts: list[str] = []
    y = 0
    for group in groups:
        if not any(group.values.values()):
            continue
        y += _ROW + 10
        better = "more" if group.more_is_better else "less"
        parts += (
            f'<text x="12" y="{y}" class="title">{escape(group.title)}</text>',
            f'<text x="{_WIDTH - 12}" y="{y}" class="better">{better} is better</text>',
        )
        own = next(iter(group.values))
        for name, value in group.values.items():
            y += _ROW
            wide = _LONGEST * value / max(group.values.values())
            kind = "own" if name.startswith(own) else "other"
            label = rounded(value) + group.unit
            parts += (
                f'<text x="12" y="{y}">{escape(name)}</text>',
                f'<path d="M{_LEFT} {y - 13}h{wide:.1f}v16H{_LEFT}z" class="{kind}"/>',
                f'<text x="{_LEFT + wide + 6:.0f}" y="{y}">{escape(label)}</text>',
            )
    for note in notes:
        y += _ROW + 10
        parts.append(f'<text x="12" y="{y}" class="note">{escape(note)}</text>')
    size = f'width="{_WIDTH}" height="{y + 16}"'
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size}'
        f' viewBox="0 0 {_WIDTH} {y + 16}">'
    )
    paper = f'<rect {size} rx="8" class="paper"/>'
    return "\n".join([head, _STYLE, paper, *parts, "</svg>"]) + "\n"


def rounded(value: float) -> str:
    """Keep two significant digits, since runs differ by more than the third."""
    return f"{float(f'{value:.2g}'):,.10g}"
