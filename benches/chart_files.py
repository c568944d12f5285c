"""Stores a chart of the guide."""

import base64
import io
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1] / "src/docs"


@contextmanager
def print_to_chart(name):
    """Writes the printed SVG to NAME.svg for the repository, and to NAME.svg.base64 for rustdoc."""
    with redirect_stdout(io.StringIO()) as output:
        yield

    svg = output.getvalue().encode()
    (DOCS / f"{name}.svg").write_bytes(svg)
    (DOCS / f"{name}.svg.base64").write_bytes(base64.b64encode(svg) + b"\n")
