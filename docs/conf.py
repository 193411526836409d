"""Sphinx's settings. The site's sources are the whole checkout, so that a link leads to the same in both."""

import re
from collections.abc import Iterator
from typing import Any

from pycoll import __version__, errors

project, release = "pycoll", __version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "docs/index"
include_patterns = [
    "docs/**",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "tests/README.md",
    "bench/README.md",
    "bench/results/README.md",
    "tests/*/README.md",
]
exclude_patterns = [".*", "build", "dist", "out"]
myst_heading_anchors = 4
highlight_language = "python3"
smartquotes = False  # --options stay what they are
default_role = "code"
autodoc_member_order = "bysource"
autodoc_typehints = "none"
autodoc_mock_imports = ["accelerate", "keras", "torchft", "transformers"]

html_theme, html_title = "furo", f"pycoll {release}"
html_show_copyright = html_copy_source = False
templates_path = ["templates"]
_PARTS = ("brand", "versions", "search", "scroll-start", "navigation", "scroll-end")
html_sidebars = {"**": [f"sidebar/{part}.html" for part in _PARTS]}


def _toctrees(index: str) -> Iterator[str]:
    """A group of the sidebar for each section of index.md, with the pages that the section links."""
    for section in index.split("\n## ")[1:]:
        pages = "\n".join(re.findall(r"\]\(([^)#]+)\.md\)", section))
        yield f"```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{pages}\n```"


def _directive(name: str) -> str:
    if name.endswith("()"):
        return f".. autofunction:: {name.removesuffix('()')}"
    if name.islower():
        return f".. automodule:: {name}\n   :members:"
    if hasattr(errors, name.removeprefix("pycoll.")):
        return f".. autoexception:: {name}"
    return f".. autoclass:: {name}\n   :members:\n   :inherited-members: Optimizer"


def _reference(api: str) -> Iterator[str]:
    """A section for each row of the table in api.md, with the docstrings of its qualified names."""
    for title, names in re.findall(r"^\| \[(.+?)\](.*)", api, re.MULTILINE):
        directives = "\n".join(map(_directive, re.findall(r"`(pycoll\.[\w.()]+)`", names)))
        yield f"## {title}\n```{{eval-rst}}\n{directives}\n```"


def _append_directives(_app: Any, page: str, source: list[str]) -> None:
    """A code host would show directives as raw text, so the pages get them only while the site is built."""
    if generate := {"docs/index": _toctrees, "docs/reference/api": _reference}.get(page):
        source[0] = "\n\n".join([source[0], *generate(source[0])]) + "\n"


def setup(app: Any) -> None:
    app.connect("source-read", _append_directives)
