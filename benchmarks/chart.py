"""Draws the bar chart of the README, for light and dark pages."""

from collections.abc import Mapping

WIDTH = 520
BAR_START = 136
SHORTEST_BAR = 2
LONGEST_BAR = 290
LINE_HEIGHT = 22

_STYLE = """<style>
text { font: 14px system-ui, sans-serif; fill: #1f2328 } .head { font-weight: 600 }
.page { fill: #fff } .bar { fill: #9aa4b1 } .first { fill: #2563eb }
@media (prefers-color-scheme: dark) {
text { fill: #e6edf3 } .page { fill: #161b22 } .bar { fill: #6e7681 } .first { fill: #58a6ff }
}
</style>"""


def bars(title: str, groups: Mapping[str, Mapping[str, str]]) -> str:
    """Returns an SVG with a bar for each figure, such as ``1,200 ms``. Each group has one unit and its own scale,
    and its first bar is highlighted."""
    y = 28
    parts = [f'<text x="12" y="{y}" class="head" style="font-size: 16px">{title}</text>']
    for heading, figures in groups.items():
        values = {name: float(figure.split()[0].replace(",", "")) for name, figure in figures.items()}
        y += LINE_HEIGHT + 14
        parts.append(f'<text x="12" y="{y}" class="head">{heading.capitalize()}</text>')
        for index, (name, value) in enumerate(values.items()):
            y += LINE_HEIGHT
            length = max(SHORTEST_BAR, round(LONGEST_BAR * value / max(values.values())))
            kind = "first" if index == 0 else "bar"
            parts.append(f'<text x="12" y="{y}">{name}</text>')
            parts.append(f'<rect x="{BAR_START}" y="{y - 12}" width="{length}" height="14" rx="2" class="{kind}"/>')
            parts.append(f'<text x="{BAR_START + length + 6}" y="{y}">{figures[name]}</text>')
    size = f'width="{WIDTH}" height="{y + 16}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {y + 16}" role="img">'
    background = f'<rect {size} rx="8" class="page"/>'
    return "\n".join([head, f"<title>{title}</title>", _STYLE, background, *parts, "</svg>\n"])
