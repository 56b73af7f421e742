"""Lists all pages of the manual.

A stage of the release check that imports this module is outdated by an edit of any page.
"""

from tests import ROOT

PAGES = (
    "README.md",
    "SECURITY.md",
    "CHANGELOG.md",
    *sorted(str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md")),
)
