"""Draws the charts in src/docs from the output of this benchmark. `cargo bench -- --save` runs it.

Usage: python3 benches/end_to_end/chart.py latency < benches/end_to_end/results.md
       python3 benches/end_to_end/chart.py pauses < benches/end_to_end/results.md
"""

import math
import re
import sys
from html import escape
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from chart_files import print_to_chart

COLORS = {"bare socket": "#8c959f", "bare socket again": "#c4cbd3", "streamlane": "#0969da"}
LEFT, TOP, PLOT_WIDTH, PLOT_HEIGHT, PANEL_WIDTH, PANEL_HEIGHT = 60, 136, 170, 150, 205, 230
TIMELINE_WIDTH, TIMELINE_HEIGHT = 220, 120
# As in pauses/mod.rs.
LEAD_SECONDS, STEP_SECONDS = 3, 0.1


def parse_percentiles(lines):
    """Returns {path: {load: {client: [(percentile, microseconds)]}}}."""
    paths, table, percentiles = {}, None, []
    for line in lines:
        if line.startswith("**"):
            title = re.match(r"\*\*percentiles: (.+); (.+)\*\*", line)
            table = paths.setdefault(title[1], {}).setdefault(title[2], {}) if title else None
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


def draw_panel(left, top, load, table, decades):
    def x(percentile):
        return left + PLOT_WIDTH * math.log(50 / (100 - percentile), 500)

    def y(us):
        return top + PLOT_HEIGHT * (decades[-1] - math.log10(us)) / (len(decades) - 1)

    text(left, top - 10, load, size=12)
    for us in (10 ** n for n in decades):
        polyline([(left, y(us)), (left + PLOT_WIDTH, y(us))], "#d8dee4", 1)
        if left == LEFT:
            text(left - 6, y(us) + 4, f"{us} \u00b5s" if us < 1000 else f"{us // 1000} ms", size=11, anchor="end")
    for percentile in (50, 90, 99, 99.9):
        text(x(percentile), top + PLOT_HEIGHT + 16, f"p{percentile}", size=11, anchor="middle")
    for client, color in COLORS.items():
        polyline([(x(p), y(us)) for p, us in table[client]], color, 2)


def begin(width, height, title, subtitle):
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
          f'viewBox="0 0 {width} {height}" font-family="Helvetica, Arial, sans-serif" fill="#1f2328">')
    print('<rect width="100%" height="100%" rx="6" fill="#fff"/>')
    text(16, 30, title, size=17, bold=True)
    text(16, 52, subtitle)


def draw_latency(paths):
    columns = max(len(loads) for loads in paths.values())
    begin(LEFT + PANEL_WIDTH * columns, TOP + PANEL_HEIGHT * len(paths) - 48, "Latency by percentile",
          "From the time when a message is due, at 5,000 per second with default settings. Lower is better.")
    for i, (client, color) in enumerate(COLORS.items()):
        polyline([(16 + 160 * i, 72), (40 + 160 * i, 72)], color)
        text(46 + 160 * i, 76, client)

    # All panels share one logarithmic scale, so that they can be compared.
    tables = [table for loads in paths.values() for table in loads.values()]
    exponents = [math.log10(us) for table in tables for points in table.values() for _, us in points]
    decades = range(math.floor(min(exponents)), math.floor(max(exponents)) + 2)

    for row, (path, loads) in enumerate(paths.items()):
        top = TOP + row * PANEL_HEIGHT
        text(16, top - 30, path.capitalize(), bold=True)
        for column, (load, table) in enumerate(loads.items()):
            draw_panel(LEFT + column * PANEL_WIDTH, top, load, table, decades)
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
        with print_to_chart("latency"):
            draw_latency(parse_percentiles(sys.stdin) or sys.exit("no percentile tables in the input"))
    elif sys.argv[1:] == ["pauses"]:
        with print_to_chart("pauses"):
            draw_pauses(parse_timelines(sys.stdin) or sys.exit("no timelines in the input"))
    else:
        sys.exit(__doc__)
