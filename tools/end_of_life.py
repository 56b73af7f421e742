"""Fails if nefia carries a library that no longer gets security fixes.

The weekly checks and each release run `python -m tools.end_of_life`. It covers Python and OpenSSL,
whose makers publish such dates. For the other libraries, `nox -s lock -- --upgrade` takes the
newest version.
"""

import sys
from collections.abc import Iterator
from datetime import date
from typing import NamedTuple

from cryptography.hazmat.backends.openssl import backend

from tools import conda_python

LAST_DAYS = {
    "python": {"3.15": date(2031, 10, 1)},
    "openssl": {"3.5": date(2030, 4, 1), "3.6": date(2026, 11, 1), "4.1": date(2027, 11, 1)},
}
"""The end of each series' support. Where the maker promises only a month, this is its first day.

Python supports a series for five years. OpenSSL supports a long-term series for five years, and
any other for 13 months.
"""


class Carried(NamedTuple):
    """A library that nefia's installations bring along, and where its version is set."""

    name: str
    version: str
    source: str


def carried() -> Iterator[Carried]:
    for architecture in conda_python.ARCHITECTURES:
        for pin in conda_python.pins(architecture):
            if pin.name in LAST_DAYS:
                yield Carried(pin.name, pin.version, f"packaging/python.txt, for {architecture}")
    # The developers' lock has the same cryptography as the users'.
    version = backend.openssl_version_text().split()[1]
    yield Carried("openssl", version, "the wheel of cryptography")


def problem(library: Carried, today: date) -> str | None:
    """Return why the library may not be shipped today, or None if it is supported."""
    series = ".".join(library.version.split(".")[:2])
    subject = f"{library.name} {library.version} ({library.source})"
    last_day = LAST_DAYS[library.name].get(series)
    if last_day is None:
        return f"{subject} has no known end of life. Add it to tools/end_of_life.py."
    if today > last_day:
        return f"{subject} is unsupported since {last_day}. Run nox -s lock -- --upgrade."
    return None


def main() -> None:
    problems = [found for library in carried() if (found := problem(library, date.today()))]
    if problems:
        sys.exit("\n".join(problems))
    print("Each carried library is supported.")


if __name__ == "__main__":
    main()
