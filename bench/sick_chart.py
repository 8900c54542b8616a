"""Draws the share of successful requests over time, with one panel for each fault of a sick member."""

from collections.abc import Mapping, Sequence
from html import escape

# The percentage for each second. The first second precedes the fault.
Shares = Sequence[float]

TITLE = "Requests that succeed while one member of three is sick, by the second in which they are sent"
COLUMNS = 3
PANEL_WIDTH, PANEL_HEIGHT = 260, 170
PLOT_WIDTH, PLOT_HEIGHT = 200, 100
LEFT, TOP = 48, 70
# The line of etcd is wider and drawn first, so that both stay visible where they coincide.
STYLES = {"etcd": 'stroke="#a0a7b0" stroke-width="5"', "detcd": 'stroke="#1f6feb" stroke-width="2"'}


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:g}" y="{y:g}" {attributes}>{escape(content)}</text>'


def panel(label: str, servers: Mapping[str, Shares]) -> list[str]:
    """The origin is the top left corner of the plot."""
    seconds = len(servers["detcd"])
    step = PLOT_WIDTH / seconds
    parts = [text(0, -12, label, 'font-weight="bold"')]
    for percent in (0, 50, 100):
        y = PLOT_HEIGHT * (1 - percent / 100)
        parts.append(f'<path d="M0 {y:g}H{PLOT_WIDTH}" stroke="#e1e4e8"/>')
        parts.append(text(-6, y + 4, f"{percent} %", 'text-anchor="end"'))
    parts.append(f'<path d="M{step:g} 0V{PLOT_HEIGHT}" stroke="#cf222e" stroke-dasharray="3"/>')
    for second in range(0, seconds, 5):
        name = f"{second} s" if second else "fault"
        parts.append(text(step * (second + 1), PLOT_HEIGHT + 16, name, 'text-anchor="middle"'))
    for server, style in STYLES.items():
        heights = [PLOT_HEIGHT * (1 - share / 100) for share in servers[server]]
        steps = "".join(f"V{height:g}h{step:g}" for height in heights)
        parts.append(f'<path d="M0 {heights[0]:g}{steps}" fill="none" {style}/>')
    return parts


def draw(faults: Mapping[str, Mapping[str, Shares]]) -> str:
    """Takes the shares of detcd and etcd by each fault's label, and returns an SVG document."""
    rows = -(-len(faults) // COLUMNS)
    size = f'width="{COLUMNS * PANEL_WIDTH + 10}" height="{rows * PANEL_HEIGHT + TOP - 35}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>',
        text(10, 20, TITLE, 'font-size="14" font-weight="bold"'),
    ]
    for position, (server, style) in enumerate(reversed(STYLES.items())):
        x = 10 + 80 * position
        parts += [f'<path d="M{x} 34h24" {style}/>', text(x + 30, 38, server)]
    for position, (label, servers) in enumerate(faults.items()):
        row, column = divmod(position, COLUMNS)
        origin = f"{LEFT + column * PANEL_WIDTH} {TOP + row * PANEL_HEIGHT}"
        parts += [f'<g transform="translate({origin})">', *panel(label, servers), "</g>"]
    return "\n".join([*parts, "</svg>", ""])
