"""Lists all pages of the manual."""

from tests import ROOT

PAGES = (
    "README.md",
    "SECURITY.md",
    "CHANGELOG.md",
    *sorted(str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md")),
)
