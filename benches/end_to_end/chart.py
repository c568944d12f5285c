"""Draws the guide's charts from the output of this benchmark. `cargo bench -- --save` runs it.

Usage: python3 benches/end_to_end/chart.py latency < benches/end_to_end/results.md > src/docs/latency.svg
       python3 benches/end_to_end/chart.py pauses < benches/end_to_end/results.md > src/docs/pauses.svg
"""

import math
import re
import sys
from html import escape

COLORS = {"bare socket": "#8c959f", "redis crate": "#bc4c00", "streamlane": "#0969da"}
LEFT, TOP, PLOT_WIDTH, PLOT_HEIGHT, PANEL_WIDTH = 60, 120, 350, 220, 440
TIMELINE_WIDTH, TIMELINE_HEIGHT = 220, 120
# As in pauses/mod.rs.
LEAD_SECONDS, STEP_SECONDS = 3, 0.1


def parse_percentiles(lines):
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


def parse_timelines(lines):
    """Returns {event: [milliseconds]}."""
    timelines, is_in_table = {}, False
    for line in lines:
        if line.startswith("**"):
            is_in_table = line.startswith("**timelines:")
        elif is_in_table and (row := re.match(r"\| (.+) \| ([\d. ]+) \|", line)):
            timelines[row[1]] = [float(value) for value in row[2].split()]
    return timelines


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


def begin(width, height, title, subtitle):
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
          f'viewBox="0 0 {width} {height}" font-family="Helvetica, Arial, sans-serif" fill="#1f2328">')
    print('<rect width="100%" height="100%" rx="6" fill="#fff"/>')
    text(16, 30, title, size=17, bold=True)
    text(16, 52, subtitle)


def draw_latency(paths):
    begin(PANEL_WIDTH * len(paths), TOP + PLOT_HEIGHT + 36, "Latency by percentile, in microseconds",
          "100-byte messages. The handler receives 10,000 per second. Lower is better.")
    for i, (client, color) in enumerate(COLORS.items()):
        polyline([(16 + 130 * i, 72), (40 + 130 * i, 72)], color)
        text(46 + 130 * i, 76, client)
    for i, (title, table) in enumerate(paths.items()):
        draw_panel(LEFT + i * PANEL_WIDTH, title, table)
    print("</svg>")


def draw_timeline(left, top, event, waits):
    seconds = len(waits) * STEP_SECONDS

    def x(second):
        return left + TIMELINE_WIDTH * second / seconds

    def y(ms):
        return top + TIMELINE_HEIGHT * (1 - math.log10(max(ms, 0.1) / 0.1) / 5)

    text(left, top - 14, event[0].upper() + event[1:], bold=True)
    for ms, label in ((0.1, "0.1 ms"), (1, "1 ms"), (10, "10 ms"), (100, "100 ms"), (1000, "1 s"), (10000, "10 s")):
        polyline([(left, y(ms)), (left + TIMELINE_WIDTH, y(ms))], "#d8dee4", 1)
        text(left - 6, y(ms) + 4, label, size=11, anchor="end")
    for second in range(0, round(seconds) - LEAD_SECONDS + 1, 1 if seconds < 8 else 2):
        text(x(LEAD_SECONDS + second), y(0) + 16, f"{second} s", size=11, anchor="middle")
    polyline([(x(LEAD_SECONDS), top), (x(LEAD_SECONDS), y(0))], COLORS["bare socket"], 1)
    polyline([(x((i + 0.5) * STEP_SECONDS), y(ms)) for i, ms in enumerate(waits)], COLORS["streamlane"], 1.5)


def draw_pauses(timelines):
    cell_width, cell_height = TIMELINE_WIDTH + 70, TIMELINE_HEIGHT + 62
    rows = math.ceil(len(timelines) / 3)
    begin(3 * cell_width + 10, 70 + rows * cell_height, "Time from publish to handler during an event",
          "The longest wait among the messages of each 100 ms, on a logarithmic scale. The event starts at 0 s.")
    for i, (event, waits) in enumerate(timelines.items()):
        draw_timeline(LEFT + i % 3 * cell_width, 100 + i // 3 * cell_height, event, waits)
    print("</svg>")


if __name__ == "__main__":
    if sys.argv[1:] == ["latency"]:
        draw_latency(parse_percentiles(sys.stdin) or sys.exit("no percentile tables in the input"))
    elif sys.argv[1:] == ["pauses"]:
        draw_pauses(parse_timelines(sys.stdin) or sys.exit("no timelines in the input"))
    else:
        sys.exit(__doc__)
