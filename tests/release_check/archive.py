"""Carries results and their logs to another checkout, in one ZIP file."""

from __future__ import annotations

import sys
import tempfile
import zlib
from collections.abc import Collection
from pathlib import Path
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from tests.release_check.record import Record, Result, decode, encode

RESULTS = "results.json"


class NotAnExport(Exception):
    """The file cannot be read as an export. The message says why."""


def export_results(record: Record, logs: Path, path: Path) -> None:
    """Write a new file, or replace an earlier export whose runs are all in the record."""
    if not record.results:
        sys.exit("No stage has run in this checkout, so there is nothing to export.")
    try:
        if path.exists():
            _require_replaceable(record, path)
        _write(record.results, logs, path.resolve())
    except OSError as error:
        sys.exit(f"Cannot export to {path}: {error.strerror}. Choose another place.")
    print(f"Exported {_runs(record.results)} to {path}.")


def import_results(record: Record, logs: Path, path: Path, stage_names: Collection[str]) -> None:
    """Add the archive's runs to the record's own, and say which of them cannot count here."""
    try:
        results, contents = _read(path)
    except NotAnExport as error:
        sys.exit(f"Nothing was imported from {path}: {error}. Name a file that --export wrote.")
    news = record.merge(results)
    for result in news:
        if result.log in contents:
            (logs / result.log).write_bytes(contents[result.log])
    print(f"Imported {_runs(news)} from {path}, and already had {len(results) - len(news)}.")
    if foreign := [each for each in news if each.product != record.tree.product]:
        print(f"{_runs(foreign)} tested another product, and cannot count here.")
    if unknown := sorted({each.stage for each in news if each.stage not in stage_names}):
        print(f"The table leaves out the stages that this checkout lacks: {', '.join(unknown)}.")


def _require_replaceable(record: Record, path: Path) -> None:
    try:
        results, _ = _read(path)
    except NotAnExport as error:
        sys.exit(f"{path} exists, and was left alone: {error}. Choose another name.")
    if news := record.news_in(results):
        sys.exit(
            f"{path} was left alone, because it has {_runs(news)} that this checkout lacks. "
            "Import it first, or choose another name."
        )


def _read(path: Path) -> tuple[list[Result], dict[str, bytes]]:
    """Return the results, and all files by their names. Raises NotAnExport."""
    try:
        if path.exists() and not path.is_file():
            raise NotAnExport("it is not a regular file")
        with ZipFile(path) as archive:
            contents = {name: archive.read(name) for name in archive.namelist()}
    except OSError as error:
        raise NotAnExport(error.strerror) from None
    except (BadZipFile, zlib.error, EOFError, RuntimeError, ValueError):
        raise NotAnExport("it is not a ZIP file, or is corrupt or encrypted") from None
    if RESULTS not in contents:
        raise NotAnExport(f"it has no {RESULTS}")
    try:
        results = decode(contents[RESULTS])
    except ValueError as error:
        raise NotAnExport(f"its {RESULTS} is corrupt ({error})") from None
    if others := contents.keys() - {RESULTS, *(each.log for each in results)}:
        raise NotAnExport(f"it has a file that belongs to no run, {min(others)!r}")
    return results, contents


def _write(results: list[Result], logs: Path, path: Path) -> None:
    """A full disk must not destroy an earlier export, so the file is renamed into place."""
    with tempfile.TemporaryDirectory(dir=path.parent) as directory:
        unfinished = Path(directory, path.name)
        with ZipFile(unfinished, "w", ZIP_DEFLATED) as archive:
            archive.writestr(RESULTS, encode(results))
            for result in results:
                if (logs / result.log).exists():  # A stage with an unmet need has no log.
                    archive.write(logs / result.log, result.log)
        unfinished.replace(path)


def _runs(results: Collection[Result]) -> str:
    return "1 run" if len(results) == 1 else f"{len(results)} runs"
