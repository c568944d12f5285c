"""Draws the guide's latency chart from the output of this benchmark.

Usage: python3 benches/end_to_end/chart.py < benches/end_to_end/results.md > src/docs/latency.svg
"""

import math
import re
import sys
from html import escape

COLORS = {"bare socket": "#8c959f", "redis crate": "#bc4c00", "streamlane": "#0969da"}
LEFT, TOP, PLOT_WIDTH, PLOT_HEIGHT, PANEL_WIDTH = 60, 120, 350, 220, 440


def parse(lines):
    """Returns {path: {client: [(percentile, microseconds)]}}."""
    paths, table, percentiles = {}, None, []
    for line in lines:
        if line.startswith("**"):
            title = re.match(r"\*\*percentiles: (.+)\*\*", line)
            table = paths.setdefault(title[1], {}) if title else None
        elif table is not None and line.startswith("| "):
            label, *cells = (cell.strip() for cell in line.split("|")[1:-1])
            values = [float(cell.lstrip("p").split()[0]) for cell in cells]
            if label == "us":
                percentiles = values
            elif label in COLORS:
                table[label] = list(zip(percentiles, values))
    return paths


def text(x, y, content, size=13, anchor="start", bold=False):
    weight = "bold" if bold else "normal"
    print(f'<text x="{x:.0f}" y="{y:.0f}" font-size="{size}" text-anchor="{anchor}" '
          f'font-weight="{weight}">{escape(content)}</text>')


def polyline(points, color, width=2.5):
    points = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    print(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="{width}"/>')


def draw_panel(left, title, table):
    highest = max(us for points in table.values() for _, us in points)
    unit = 10 ** math.floor(math.log10(highest / 5))
    step = next(n * unit for n in (1, 2, 5, 10) if 5 * n * unit >= highest)
    steps = math.ceil(highest / step)

    def x(percentile):
        return left + PLOT_WIDTH * math.log(50 / (100 - percentile), 500)

    def y(us):
        return TOP + PLOT_HEIGHT * (1 - us / (steps * step))

    text(left, TOP - 14, title.capitalize(), bold=True)
    for us in (n * step for n in range(steps + 1)):
        polyline([(left, y(us)), (left + PLOT_WIDTH, y(us))], "#d8dee4", 1)
        text(left - 8, y(us) + 4, f"{us:g}", anchor="end")
    for percentile in (50, 90, 99, 99.9):
        text(x(percentile), y(0) + 20, f"p{percentile}", anchor="middle")
    for client, color in COLORS.items():
        polyline([(x(p), y(us)) for p, us in table[client]], color)


def draw(paths):
    width, height = PANEL_WIDTH * len(paths), TOP + PLOT_HEIGHT + 36
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
          f'viewBox="0 0 {width} {height}" font-family="Helvetica, Arial, sans-serif" fill="#1f2328">')
    print('<rect width="100%" height="100%" rx="6" fill="#fff"/>')
    text(16, 30, "Latency by percentile, in microseconds", size=17, bold=True)
    text(16, 52, "100-byte messages. The handler receives 10,000 per second. Lower is better.")
    for i, (client, color) in enumerate(COLORS.items()):
        polyline([(16 + 130 * i, 72), (40 + 130 * i, 72)], color)
        text(46 + 130 * i, 76, client)
    for i, (title, table) in enumerate(paths.items()):
        draw_panel(LEFT + i * PANEL_WIDTH, title, table)
    print("</svg>")


if __name__ == "__main__":
    draw(parse(sys.stdin) or sys.exit("no percentile tables in the input"))
