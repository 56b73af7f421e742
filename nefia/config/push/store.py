"""Keeps pushed bundles in `.push/` beside nefia.yaml, and installs their files.

The record is there, and not with the data, because it describes the files: wiping or recovering the
data directory must not turn the version back.

An installation first writes each new file under a temporary name, then a journal that lists them,
and only then renames them. `finish` completes the renames after a crash, before the daemon reads
nefia.yaml. So the daemon always starts with all files of one version.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from nefia.base.errors import Permission
from nefia.config.push import DIRECTORY
from nefia.config.service_files import File, sync_directory
from nefia.tls.keystore import write_file

INSTALLED, JOURNAL, PENDING = "installed.json", "journal.json", "pending.json"
"""The names are the formats' versions. Another format needs another name."""
REPLACED = "replaced"
"""The directory with the files that the last installation has overwritten."""


class Version(NamedTuple):
    """Names one pushed bundle. Version 0 means that there is none."""

    number: int = 0
    digest: bytes = b""


class PushStore:
    """The record of one node. Its methods raise Permission if the disk refuses them."""

    def __init__(self, config_path: Path) -> None:
        self._directory = Path(os.path.abspath(config_path)).with_name(DIRECTORY)

    def installed(self) -> Version:
        """Return the version of the files. An unreadable record counts as none."""
        try:
            record = json.loads(self._read(INSTALLED) or b"")
            return Version(int(record["version"]), bytes.fromhex(record["digest"]))
        except (ValueError, TypeError, KeyError):
            return Version()

    def bundle(self, version: Version) -> bytes | None:
        """Return the stored bundle, which the caller must verify, or None."""
        return self._read(_name_of(version))

    def keep(self, version: Version, data: bytes) -> None:
        """Store a bundle durably, until a later version is installed."""
        self._put(_name_of(version), data)

    def pending(self) -> bytes | None:
        """Return the push that this node has begun and not finished, if there is one."""
        return self._read(PENDING)

    def set_pending(self, content: bytes | None) -> None:
        if content is not None:
            self._put(PENDING, content)
        elif self.pending() is not None:
            with _refusals():
                (self._directory / PENDING).unlink()
                sync_directory(self._directory)

    def install(self, version: Version, files: Mapping[Path, File]) -> None:
        """Replace all of `files`, or none, and record `version`."""
        self.finish()
        try:
            with _refusals():
                self._keep_replaced(files)
                for path, file in files.items():
                    file.write(_temporary(path))
        except Permission:
            for path in files:
                with suppress(OSError):
                    _temporary(path).unlink()
            raise
        record = {"version": version.number, "digest": version.digest.hex()}
        self._put(JOURNAL, json.dumps(record | {"paths": [*map(str, files)]}).encode())
        self.finish()
        for each in self._directory.glob("*-*.bundle"):
            with suppress(OSError, ValueError):
                if int(each.name.partition("-")[0]) < version.number:
                    each.unlink()

    def finish(self) -> None:
        """Complete the installation whose journal exists, if there is one."""
        if (journal := self._read(JOURNAL)) is None:
            return
        with _refusals():
            for path in map(Path, json.loads(journal)["paths"]):
                with suppress(FileNotFoundError):  # It was renamed before the crash.
                    _temporary(path).rename(path)
                sync_directory(path.parent)
            (self._directory / JOURNAL).rename(self._directory / INSTALLED)
            sync_directory(self._directory)

    def _keep_replaced(self, files: Mapping[Path, File]) -> None:
        """Copy the files that will be overwritten, since they may have an operator's edits."""
        if existing := [path for path in files if path.exists()]:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            shutil.rmtree(self._directory / REPLACED, ignore_errors=True)
            for path in existing:
                copy = self._directory / REPLACED / path.relative_to("/")
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(path, copy)

    def _read(self, name: str) -> bytes | None:
        try:
            return (self._directory / name).read_bytes()
        except OSError:
            return None

    def _put(self, name: str, content: bytes) -> None:
        with _refusals():
            write_file(self._directory / name, content, 0o600)
            sync_directory(self._directory.parent)  # The directory itself may be new.


def _name_of(version: Version) -> str:
    return f"{version.number}-{version.digest.hex()}.bundle"


def _temporary(path: Path) -> Path:
    return path.with_name(f".{path.name}.push")


@contextmanager
def _refusals() -> Iterator[None]:
    try:
        yield
    except Permission as error:
        error.changed = False  # Only the renames change files that are in use.
        raise
    except OSError as error:
        what = error.filename or "a pushed file"
        raise Permission(f"{what} cannot be written: {error.strerror}") from None
