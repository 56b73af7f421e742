"""Lists the pages of the users' manual, and those for contributors."""

from tests import ROOT

MANUAL = (
    "README.md",
    "SECURITY.md",
    "CHANGELOG.md",
    *sorted(str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md")),
)
PAGES = (
    *MANUAL,
    "CONTRIBUTING.md",
    *sorted(str(path.relative_to(ROOT)) for path in (ROOT / "contributing").glob("*.md")),
)
