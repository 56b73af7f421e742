"""How a trial says that this machine could not run all of it."""

import sys

STATUS = 77
PREFIX = "NOT TESTED: "


def not_tested(reason: str) -> int:
    """Print the reason, and return the exit status."""
    print(f"\n{PREFIX}{reason}", file=sys.stderr, flush=True)
    return STATUS
