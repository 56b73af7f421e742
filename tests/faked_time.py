"""Debian's libfaketime, which gives one process, OpenSSL included, another wall clock."""

from pathlib import Path

LIBRARY = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)


def environment(library: object, offset_file: object) -> dict[str, str]:
    """Return the variables for a process whose date follows `offset_file` within a second."""
    return {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(offset_file),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # That fix ends timed waits at once, so a thread that waits for the GIL would spin.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
        "FAKETIME_DISABLE_SHM": "1",
        "NO_FAKE_STAT": "1",
    }


def set_offset(offset_file: Path, days: int) -> None:
    new = offset_file.with_suffix(".new")
    new.write_text(f"{days:+}d\n")
    new.rename(offset_file)
