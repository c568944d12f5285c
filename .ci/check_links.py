"""Fails if an image, a link or an anchor is missing. Links to other sites are not checked.
Also fails if a label of the guide lacks one of its two definitions, or if one of them does not match the label.

Usage: python3 .ci/check_links.py target/doc/streamlane
Checks the pages in that directory, and the repository's Markdown files.
"""

import base64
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


def label_problems(page):
    """Checks that each label of a guide's page leads to the same place in the repository and in rustdoc."""
    guide = page.with_name("guide.rs")
    names = {other.stem.replace("-", " ") for other in page.parent.glob("*.md")}
    labels = re.findall(r"\[([^][]+)\](?![\[(:])", prose(page))

    for label in sorted({" ".join(label.lower().split()) for label in labels}):
        name, mark, section = label.partition("#")
        if not mark and name not in names:
            continue

        path = f"{name.replace(' ', '-')}.md{mark}{section}"
        item = f"crate::guide::{name.replace(' ', '_')}{mark}{section}"
        for file, expected in [(page, path), (guide, item)]:
            targets = [target for defined, target in definitions(file) if defined.lower() == label]
            if set(targets) != {expected}:
                yield f"{file}: define the label only as `[{label}]: {expected}`"


def problems(source, doc):
    for page in source.glob("src/docs/*.md"):
        yield from label_problems(page)

    patterns = ["*.md", ".github/*.md", "fuzz/*.md", "src/**/*.md"]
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
