"""Sphinx configuration. `make docs` treats warnings as errors."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

project = "manor"
author = "the authors of manor"
extensions = ["myst_parser", "_site"]
source_suffix = {".md": "markdown"}
exclude_patterns = ["_build"]
myst_heading_anchors = 3
myst_enable_extensions = ["attrs_inline"]
html_theme = "furo"
html_title = "manor"
html_show_copyright = False
html_show_sphinx = False
html_copy_source = False
html_static_path = ["_static"]
html_css_files = ["custom.css"]
html_theme_options = {
    "light_css_variables": {"color-brand-primary": "#2f6650", "color-brand-content": "#2f6650"},
    "dark_css_variables": {"color-brand-primary": "#8cc5ab", "color-brand-content": "#8cc5ab"},
}
# No lexer accepts the examples that have `...` in them.
suppress_warnings = ["misc.highlighting_failure"]
