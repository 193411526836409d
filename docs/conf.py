"""Sphinx's settings. The site's sources are the whole checkout, so that a link leads to the same in both."""

from pycoll import __version__

project, release = "pycoll", __version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "docs/index"
include_patterns = [
    "docs/**",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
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
autodoc_mock_imports = ["accelerate", "transformers"]

html_theme, html_title = "furo", f"pycoll {release}"
html_show_copyright = html_copy_source = False
templates_path = ["templates"]
_PARTS = ("brand", "versions", "search", "scroll-start", "navigation", "scroll-end")
html_sidebars = {"**": [f"sidebar/{part}.html" for part in _PARTS]}
