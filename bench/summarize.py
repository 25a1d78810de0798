#!/usr/bin/env python3
"""Puts the comparisons of a report of bench/results.sh into bench/RESULTS.md, and draws the plot of README.

    bench/summarize.py REPORT
"""
import pathlib
import re
import sys

HERE = pathlib.Path(__file__).parent

# Sections and measurements of the report, with what the plot calls them.
ROWS = [
    ("In memory, beside Valkey", "GET, 50 connections, pipeline 1", "GET"),
    ("In memory, beside Valkey", "SET, 50 connections, pipeline 1", "SET"),
    ("In memory, beside Valkey", "GET, 50 connections, pipeline 16", "GET, pipeline 16"),
    ("In memory, beside Valkey", "SET, 50 connections, pipeline 16", "SET, pipeline 16"),
    ("On disk, beside Valkey with appendfsync always", "SET, 50 connections, pipeline 1", "SET, durable"),
    ("On disk, beside Valkey with appendfsync always", "SET, 50 connections, pipeline 16", "SET, durable, pipeline 16"),
    ("Three copies, beside Valkey with replicas and beside etcd",
     "Writes of two of three copies: GridKV at quorum, Valkey with WAIT 1", "SET, 2 of 3 replicas"),
]
COLOURS = {  # text, quiet text, lines, bars: contrast above 4.5 on white and on GitHub's dark grey
    "light": ("#1f2328", "#59636e", "#d1d9e0", "#0969da"),
    "dark": ("#f0f6fc", "#9198a1", "#3d444d", "#4493f8"),
}
LEFT, RIGHT, TOP, STEP, WIDTH = 210, 60, 50, 28, 760


def ratio(part, name):
    """A ratio in the table of a comparison, and the ends of its interval."""
    return re.search(rf"\| {name} \|.*\| ([\d.]+) \| ([\d.]+) to ([\d.]+) \|", part).groups()


def summary(text):
    """The head of a report, and a row for each comparison."""
    head, *sections = text.split("\n## ")
    rows = ["| GridKV / peer | requests a second | processor time a request | p99 |", "|---|---|---|---|"]
    for section in sections:
        compared = [part for part in section.split("\n### ")[1:] if "| ratio |" in part]
        rows += [f"| **{section.splitlines()[0]}** | | | |"] * bool(compared)
        for part in compared:
            cells = ["{} ({} to {})".format(*ratio(part, name)) for name in ("rate", "CPU", "p99")]
            rows.append(f"| {part.splitlines()[0]} | {' | '.join(cells)} |")
    return "\n".join([head, *rows, ""])


def figures(text):
    """For each row, the ratio of requests per CPU second to those of Valkey, with its confidence interval."""
    date = re.search(r"Written by `bench/results.sh` on (\S+),", text)[1]
    version = re.search(r"Peers: Valkey (\S+),", text)[1]
    found = []
    for section, title, name in ROWS:
        part = text.split(f"\n## {section}\n", 1)[1].split(f"\n### {title}\n", 1)[1].split("\n### ", 1)[0]
        mean, low, high = map(float, ratio(part, "CPU"))
        found.append((name, 1 / mean, 1 / high, 1 / low))
    return date, version, found


def draw(colours, date, version, found):
    text, quiet, line, bar = colours
    scale = (WIDTH - LEFT - RIGHT) / max(high for *_, high in found)
    height = TOP + STEP * len(found) + 30
    x = lambda value: round(LEFT + value * scale, 1)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" '
        f'font-family="system-ui, sans-serif" font-size="13" role="img">',
        "<title>Requests per CPU second, compared with Valkey</title>",
        f'<text x="0" y="16" fill="{text}" font-size="15" font-weight="600">Requests per CPU second, '
        f"Valkey {version} = 1</text>",
    ]
    for index, (name, ratio, low, high) in enumerate(found):
        y = TOP + STEP * index
        parts += [
            f'<text x="{LEFT - 10}" y="{y + 13}" text-anchor="end" fill="{text}">{name}</text>',
            f'<rect x="{LEFT}" y="{y}" width="{x(ratio) - LEFT:.1f}" height="18" rx="2" fill="{bar}"/>',
            f'<path d="M{x(low)} {y + 9}H{x(high)}" stroke="{text}" stroke-width="1.5"/>',
            f'<text x="{x(high) + 8}" y="{y + 13}" fill="{text}" font-weight="600">{ratio:.1f}</text>',
        ]
    bottom = TOP + STEP * len(found)
    parts += [
        f'<path d="M{x(1)} {TOP - 12}V{bottom}" stroke="{line}" stroke-width="2" stroke-dasharray="4 3"/>',
        f'<text x="{x(1)}" y="{TOP - 17}" text-anchor="middle" fill="{quiet}">Valkey</text>',
        f'<text x="0" y="{bottom + 18}" fill="{quiet}" font-size="12">One core each, 50 connections, 64 B values, alternating runs on one '
        f"machine, {date}. Thin lines: 99 % confidence intervals.</text>",
        "</svg>",
    ]
    return "\n".join(parts) + "\n"


report = pathlib.Path(sys.argv[1] if len(sys.argv) == 2 else sys.exit(__doc__)).read_text()
page = HERE / "RESULTS.md"
between_marks = r"(?s)(?<=<!-- measured: begin -->\n).*(?=<!-- measured: end -->)"
page.write_text(re.sub(between_marks, lambda _: summary(report), page.read_text()))
for name, colours in COLOURS.items():
    (HERE / f"beside-valkey-{name}.svg").write_text(draw(colours, *figures(report)))
