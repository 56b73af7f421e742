"""Keeps pushed bundles in `.push/` beside nefia.yaml, and installs their files.

The record is there, and not with the data, because it describes the files: wiping or recovering the
data directory must not turn the version back.

An installation first writes each new file under a temporary name, then a journal that lists them,
and only then renames them. `finish` completes the renames after a crash, before the daemon reads
nefia.yaml. So the daemon always starts with all files of one version.

Beside each bundle that belongs to the history is a small file that describes it (`history`).
"""

import json
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from attrs import frozen

from nefia.base.atomic_files import sync_directory
from nefia.base.errors import Permission
from nefia.config.push import BUNDLE, DIRECTORY
from nefia.config.push.content_store import BodyName, ContentStore, body_named_in
from nefia.config.service_files import File
from nefia.tls.keystore import write_file

# These files have no field for their format's version, so a new format needs a new file name.
INSTALLED = "installed.json"
JOURNAL = "journal.json"
STAGED_JOURNAL = "journal.staged"
PENDING = "pending.json"
REPLACED = "replaced"
"""The directory in which nefia 0.2.0 has left the files that it last overwrote."""
DESCRIPTION = ".kept"


class Version(NamedTuple):
    """Names one pushed bundle. Version 0 means that there is none."""

    number: int = 0
    digest: bytes = b""


@frozen
class Kept:
    """Describes a bundle in the history. It may come from another member, so it is not trusted."""

    cluster_id: str
    number: int
    """The pushed version, or the one on which the edits were made. 0 is before the first push."""
    digest: bytes
    at_s: int
    """When it was signed or overwritten, in seconds of wall-clock time since 1970."""
    signature: bytes = b""
    edit: int = 0
    """For local edits that a push has overwritten, the number after the dot in `3.1`; else 0."""

    @property
    def version(self) -> Version:
        return Version(self.number, self.digest)

    @property
    def is_pushed(self) -> bool:
        return self.number > 0 and not self.edit


class PushStore:
    """The record of one node. Its methods raise Permission if the disk refuses them."""

    def __init__(self, config_path: Path) -> None:
        self._directory = Path(os.path.abspath(config_path)).with_name(DIRECTORY)
        self.contents = ContentStore(config_path)

    def installed(self) -> Version:
        """Return the version of the files. An unreadable record counts as none."""
        try:
            record = json.loads(self._read(INSTALLED) or b"")
            return Version(int(record["version"]), bytes.fromhex(record["digest"]))
        except ValueError, TypeError, KeyError:
            return Version()

    def installed_ns(self) -> int:
        """Return the time of the last installation. None of its files was written later."""
        with suppress(OSError):
            return (self._directory / INSTALLED).stat().st_ctime_ns
        return 0

    def bundle(self, version: Version) -> bytes | None:
        """Return the stored bundle, which the caller must verify, or None."""
        return self._read(_stem(version) + BUNDLE)

    def body_of(self, version: Version) -> BodyName | None:
        return body_named_in(self._directory / (_stem(version) + BUNDLE))

    def with_body(self, name: bytes) -> bytes | None:
        """Return any stored bundle that names this body, or None."""
        for path in self._directory.glob(f"*{BUNDLE}"):
            if (body := body_named_in(path)) and body.digest == name:
                return self._read(path.name)
        return None

    def keep(self, version: Version, data: bytes) -> None:
        """Store a bundle durably, until `forget` or `tidy`."""
        self._put(_stem(version) + BUNDLE, data)

    @contextmanager
    def staging(self, digest: bytes, data: bytes) -> Iterator[None]:
        """Let the daemon read a bundle that has no version yet. `tidy` cleans up after a crash."""
        version = Version(0, digest)
        self.keep(version, data)
        try:
            yield
        finally:
            with suppress(OSError):
                (self._directory / (_stem(version) + BUNDLE)).unlink()

    def staged(self, digest: bytes) -> bytes | None:
        return self.bundle(Version(0, digest))

    def describe(self, kept: Kept) -> None:
        """Make a stored bundle a part of the history."""
        self._put(_stem(kept.version) + DESCRIPTION, msgspec.json.encode(kept))

    def described(self) -> list[Kept]:
        """Return the descriptions that are readable, and whose bundles exist."""
        try:
            names = sorted(os.listdir(self._directory))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise Permission(
                f"{self._directory} cannot be read: {error.strerror}", hint="use sudo"
            ) from None
        found = []
        for name in (each for each in names if each.endswith(DESCRIPTION)):
            with suppress(ValueError):
                found.append(msgspec.json.decode(self._read(name) or b"", type=Kept))
        return [each for each in found if _stem(each.version) + BUNDLE in names]

    def forget(self, version: Version) -> None:
        """Delete a bundle, and with it the older copies that nefia 0.2.0 has made."""
        shutil.rmtree(self._directory / REPLACED, ignore_errors=True)
        for suffix in (BUNDLE, DESCRIPTION):
            with suppress(OSError):
                (self._directory / (_stem(version) + suffix)).unlink()

    def tidy(self) -> None:
        """Delete the bundles of pushes that were never committed, and no longer can be.

        Their bodies go too, and those of the forgotten versions.
        """
        installed = self.installed().number
        for each in self._directory.glob(f"*-*{BUNDLE}"):
            with suppress(OSError, ValueError):
                is_past = int(each.name.partition("-")[0]) < installed
                if is_past and not each.with_suffix(DESCRIPTION).exists():
                    each.unlink()
        self.contents.sweep()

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
        """Replace all of `files`, or none, and record `version`.

        Call `finish` before comparing files to choose them, since it may change any.
        """
        self.stage(version, files)
        self.swap()

    def stage(self, version: Version, files: Mapping[Path, File]) -> None:
        """Do all of `install` that needs room on the disk. `swap` or `discard` must follow."""
        self.finish()
        record = {"version": version.number, "digest": version.digest.hex()}
        try:
            with _refusals():
                for path, file in files.items():
                    file.write(_temporary(path))
            self._put(STAGED_JOURNAL, json.dumps(record | {"paths": [*map(str, files)]}).encode())
        except Permission:
            self.discard(files)
            raise

    def swap(self) -> None:
        with _refusals():
            (self._directory / STAGED_JOURNAL).rename(self._directory / JOURNAL)
            sync_directory(self._directory)
        self.finish()

    def discard(self, paths: Iterable[Path]) -> None:
        """Delete what `stage` has written, unless `swap` has begun."""
        if not self.is_interrupted():
            for path in (*map(_temporary, paths), self._directory / STAGED_JOURNAL):
                with suppress(OSError):
                    path.unlink()

    def is_interrupted(self) -> bool:
        """Return whether the files may be those of two versions, until `finish` succeeds."""
        return os.path.exists(self._directory / JOURNAL)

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

    def _read(self, name: str) -> bytes | None:
        try:
            return (self._directory / name).read_bytes()
        except OSError:
            return None

    def _put(self, name: str, content: bytes) -> None:
        with _refusals():
            write_file(self._directory / name, content, 0o600)
            sync_directory(self._directory.parent)  # The directory itself may be new.


def _stem(version: Version) -> str:
    return f"{version.number}-{version.digest.hex()}"


def _temporary(path: Path) -> Path:
    return path.with_name(f".{path.name}.push")


@contextmanager
def _refusals() -> Iterator[None]:
    """Turn the disk's errors into Permission."""
    try:
        yield
    except Permission as error:
        error.changed = False  # Only the renames change files that are in use.
        raise
    except OSError as error:
        what = error.filename or "a pushed file"
        raise Permission(f"{what} cannot be written: {error.strerror}") from None
