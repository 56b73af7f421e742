"""Build the manual as a site with search, in dist/manual/site. `nox -s docs` runs this.

The pages link to files above docs/, so the generator gets a copy with the repository's layout. The
navigation comes from the indexes that readers of the plain Markdown use, so there is only one list.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BUILD = ROOT / "dist/manual"
TOP_LEVEL_FILES = ("README.md", "SECURITY.md", "CHANGELOG.md", "LICENSE")
STYLE = "td:first-child code { white-space: nowrap } td:nth-child(n + 4) { min-width: 16em }"
"""Keeps the reference's keys in one piece, and their meanings readable on a phone."""
SETTINGS = {
    "extra_css": ["tables.css"],
    "site_name": "nefia",
    "docs_dir": "pages",
    "use_directory_urls": False,
    "validation": {"invalid_links": True, "invalid_link_anchors": True},
    "markdown_extensions": ["pymdownx.superfences", {"toc": {"permalink": True}}],
    "theme": {
        "variant": "modern",
        "font": False,  # Fonts would come from another site.
        "features": [
            "content.code.copy",
            "navigation.indexes",
            "navigation.sections",
            "navigation.tabs",
            "search.highlight",
        ],
    },
}


def navigation() -> list[object]:
    """Return a tab for each index in the README's table, in the format of `nav`."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    parts = re.findall(r"(?m)^\| \[(\w+)\]\((docs/\w+/README\.md)\)", readme)
    return [{"Home": "README.md"}, *({title: _entries(index)} for title, index in parts)]


def _entries(index: str) -> list[object]:
    """Return an index and the pages that it lists, with a section for each of its headings."""
    entries: list[object] = [index]
    section = entries
    for line in (ROOT / index).read_text(encoding="utf-8").splitlines():
        if line.startswith("## "):
            section = []
            entries.append({line.removeprefix("## "): section})
        elif link := re.match(r"\* \[(.+?)\]\((.+?)\)", line):
            page = ((ROOT / index).parent / link[2]).resolve()
            section.append({link[1]: str(page.relative_to(ROOT))})
    return entries


def main() -> int:
    shutil.rmtree(BUILD, ignore_errors=True)
    shutil.copytree(ROOT / "docs", BUILD / "pages/docs")
    for name in TOP_LEVEL_FILES:
        shutil.copy(ROOT / name, BUILD / "pages")
    (BUILD / "pages/tables.css").write_text(STYLE)
    (BUILD / "mkdocs.yml").write_text(json.dumps({**SETTINGS, "nav": navigation()}))
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict"], cwd=BUILD)


if __name__ == "__main__":
    sys.exit(main())
