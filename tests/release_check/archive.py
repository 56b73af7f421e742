"""Carries results and their logs to another checkout, in one ZIP file."""

from __future__ import annotations

import sys
import zlib
from pathlib import Path
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from tests.release_check.record import Record, decode, encode

RESULTS = "results.json"


def export_results(record: Record, logs: Path, path: Path) -> None:
    try:
        with ZipFile(path, "w", ZIP_DEFLATED) as archive:
            archive.writestr(RESULTS, encode(record.results))
            for result in record.results:
                if (logs / result.log).exists():  # A stage with an unmet need has no log.
                    archive.write(logs / result.log, result.log)
    except OSError as error:
        sys.exit(f"Cannot export the results: {error}")
    print(f"Exported {len(record.results)} runs to {path}.")


def import_results(record: Record, logs: Path, path: Path) -> None:
    """Add the archive's runs to the record's own. Those of other files show as outdated."""
    try:
        with ZipFile(path) as archive:
            results = decode(archive.read(RESULTS))
            contents = {name: archive.read(name) for name in archive.namelist()}
    except (OSError, BadZipFile, zlib.error, KeyError, ValueError, TypeError) as error:
        sys.exit(f"{path} is not a file that --export wrote: {error}")
    news = record.merge(results)
    for result in news:
        if result.log in contents:
            (logs / result.log).write_bytes(contents[result.log])
    print(f"Imported {len(news)} new runs from {path}.")
