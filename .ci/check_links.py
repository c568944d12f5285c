"""Fails if an image, a link or an anchor is missing. Links to other sites are not checked.
Also fails if a label of the guide lacks one of its two definitions, or if one of them does not match the label.

Usage: python3 .ci/check_links.py target/doc/streamlane
Checks the pages in that directory, and the repository's Markdown files.
"""

import base64
import os
import re
import sys
from functools import cache
from html import unescape
from pathlib import Path
from urllib.parse import unquote, urlsplit


@cache
def read(page):
    """Returns a page without the parts whose links are not ours."""
    text = page.read_text(encoding="utf-8")
    if page.suffix == ".md":
        return re.sub(r"(?ms)^ *```.*?^ *```", "", text)
    return re.sub(r"(?s)<script>.*?</script>", "", text)


def prose(page):
    return re.sub(r"`[^`]*`", "", read(page))


def definitions(page):
    """Returns the label and the target of each link definition."""
    return re.findall(r"(?m)^\[([^]]*)\]: (\S+)", read(page))


def links(page):
    if page.suffix == ".md":
        return re.findall(r"\]\(([^)\s]+)", prose(page)) + [target for _, target in definitions(page)]

    # Blanket implementations show the documentation of other crates.
    text = read(page).partition('id="blanket-implementations"')[0]
    return map(unescape, re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="([^"]*)"', text))


@cache
def anchors(page):
    if page.suffix == ".md":
        headings = re.findall(r"(?m)^#+ (.+)", read(page))
        return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return {unquote(unescape(name)) for name in re.findall(r' id="([^"]*)"', read(page))}


def is_broken(page, link):
    url = urlsplit(link)
    if url.scheme in ("http", "https", "data"):
        return False

    target = (page.parent / unquote(url.path)).resolve() if url.path else page
    if not target.exists():
        return True

    # The fragment of a source page is a range of lines.
    if not url.fragment or target.name.endswith(".rs.html"):
        return False
    return unquote(url.fragment) not in anchors(target)


def label_problems(page, guide):
    """Checks that each label of a page leads to the same place in the repository and in rustdoc."""
    names = {other.stem.replace("-", " ") for other in guide.glob("*.md")}
    items = dict(definitions(guide / "links.txt"))
    paths = {label.lower(): target for label, target in definitions(page)}
    labels = re.findall(r"\[([^][]+)\](?![\[(:])", prose(page))

    for label in sorted({" ".join(label.lower().split()) for label in labels}):
        name, mark, section = label.partition("#")
        if mark or name in names:
            path = os.path.relpath(guide / f"{name.replace(' ', '-')}.md", page.parent) + mark + section
            item = f"crate::guide::{name.replace(' ', '_')}{mark}{section}"
            for file, defined, expected in [(page, paths, path), (guide / "links.txt", items, item)]:
                if defined.get(label) != expected:
                    yield f"{file}: define the label as `[{label}]: {expected}`"
        elif label in items and label not in paths:
            yield f"{page}: define the label `[{label}]`"


def problems(source, doc):
    for page in source.glob("src/**/*.md"):
        yield from label_problems(page, source / "src/docs")

    patterns = ["*.md", ".github/*.md", "benches/*.md", "fuzz/*.md", "tests/*/*.md", "src/**/*.md"]
    markdown = [page for pattern in patterns for page in source.glob(pattern)]
    for page in [*markdown, *doc.rglob("*.html")]:
        for link in sorted(set(links(page))):
            if is_broken(page, link):
                yield f"{page}: {link} does not exist"

    performance = read(doc / "guide/performance/index.html")
    for chart in source.glob("src/docs/*.svg"):
        if base64.b64encode(chart.read_bytes()).decode() not in performance:
            yield f"{chart}: rustdoc does not show this version; draw it with chart.py"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit("\n".join(problems(Path(__file__).resolve().parents[1], Path(sys.argv[1]))) or None)
