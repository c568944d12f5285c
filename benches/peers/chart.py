"""Draws the throughput chart in src/docs from the output of this benchmark.

Usage: python3 benches/peers/chart.py < benches/peers/results.md
"""

import re
import sys
from html import escape
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from chart_files import print_to_chart

TITLE = re.compile(r"\*\*drain: ([^,]+)(?=.*\btcp\b)(?=.* 100 B).*batches of 1000\*\*", re.I)
ROW = re.compile(r"\| ([^|]+) \| ([\d.]+)")
NATS = re.compile(r"nats-server \S+")
LABEL_WIDTH, PLOT_WIDTH, VALUE_WIDTH, ROW_HEIGHT, TOP = 220, 660, 55, 26, 100


def parse(lines):
    """Returns {server: {client: thousands of messages per second}}."""
    servers, table = {}, {}
    for line in lines:
        if line.startswith("**"):
            table = {}
            if title := TITLE.match(line):
                servers[title[1].title()] = table
        elif row := ROW.match(line):
            table[row[1]] = float(row[2])
    return servers


def text(x, y, content, size=13, anchor="start", bold=False):
    weight = "bold" if bold else "normal"
    print(f'<text x="{x:.0f}" y="{y}" font-size="{size}" text-anchor="{anchor}" '
          f'font-weight="{weight}">{escape(content)}</text>')


def draw(servers, nats):
    first = next(iter(servers.values()))
    clients = sorted(first, key=first.get, reverse=True)
    panel_width = PLOT_WIDTH // len(servers)
    scale = (panel_width - VALUE_WIDTH) / max(max(table.values()) for table in servers.values())
    width = LABEL_WIDTH + PLOT_WIDTH
    height = TOP + ROW_HEIGHT * len(clients) + (36 if nats else 12)

    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
          f'viewBox="0 0 {width} {height}" font-family="Helvetica, Arial, sans-serif" fill="#1f2328">')
    print('<rect width="100%" height="100%" rx="6" fill="#fff"/>')
    text(16, 30, "Read throughput, in million messages per second", size=17, bold=True)
    text(16, 52, "100-byte messages, batches of 1,000, loopback TCP. Higher is better.")
    for column, server in enumerate(servers):
        text(LABEL_WIDTH + column * panel_width, TOP - 12, server, bold=True)
    for row, client in enumerate(clients):
        y = TOP + row * ROW_HEIGHT
        color = "#0969da" if client.startswith("streamlane") else "#afb8c1"
        text(LABEL_WIDTH - 12, y + 14, client, anchor="end")
        for column, table in enumerate(servers.values()):
            x, length = LABEL_WIDTH + column * panel_width, table[client] * scale
            print(f'<rect x="{x}" y="{y}" width="{length:.1f}" height="18" fill="{color}"/>')
            text(x + length + 6, y + 14, f"{table[client] / 1000:.2f}")
    if nats:
        text(16, height - 14, f"NATS JetStream reads from {nats[0]} in memory, in the same rounds. "
             "Its push consumer has no batch size.")
    print("</svg>")


if __name__ == "__main__":
    results = sys.stdin.read()
    servers = parse(results.splitlines()) or sys.exit("no results for 100 B messages in batches of 1000 over TCP")
    with print_to_chart("throughput"):
        draw(servers, NATS.search(results))
