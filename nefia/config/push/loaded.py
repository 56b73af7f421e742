"""Remembers which files the services have read, since the operator edits them in place."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from nefia.base.errors import NefiaError
from nefia.config.push.bundle import Bundle, digest_of
from nefia.config.push.changes import describe
from nefia.config.push.history import History
from nefia.config.push.installation import is_edited
from nefia.config.push.plan import PushPlan
from nefia.config.push.store import Version
from nefia.config.schema.top_level import Config
from nefia.config.service_files import File


class Loaded:
    """The files at a daemon's start and reloads. The methods block, and must not overlap."""

    def __init__(self) -> None:
        self._newest = b""
        """The fingerprint of the files that were last loaded, or empty if they were unreadable."""
        self._files: dict[Path, File] = {}
        """Those files."""
        self._states: dict[bytes, PushPlan] = {}
        """The last two states since a push, oldest first. An edit may be reloaded before it is
        pushed, so one would not do."""

    def note(self, config: Config, is_pushed: bool) -> None:
        """Note that the files on disk were loaded. Pushed ones are in the history already."""
        self._newest = b""
        with suppress(NefiaError):
            plan = PushPlan.present(config)
            self._newest, self._files = _fingerprint(plan), dict(plan.files)
            earlier = [each for each in self._states.items() if each[0] != self._newest]
            self._states = dict([*earlier[-1:], (self._newest, plan)])
        if is_pushed:
            self._states = {}

    def is_on_disk(self, config: Config) -> bool:
        """Raises NefiaError."""
        return self._newest == _fingerprint(PushPlan.present(config))

    def edited(self, present: PushPlan) -> set[Path]:
        """Return those of the files that were loaded with another content or mode."""
        return {path for path, file in present.files.items() if self._files.get(path, file) != file}

    def edited_away(
        self, config: Config, history: History, base: Version, pushed: bytes
    ) -> Bundle | None:
        """Return what this node ran before the edits that it pushes now, unless that is `base`."""
        with suppress(NefiaError):
            new = PushPlan.of(config, Bundle.decode(pushed))
            old = next((it for it in reversed(self._states.values()) if describe(it, new)), None)
            # The installation itself keeps what is still on disk.
            is_gone = old and _fingerprint(old) != _fingerprint(PushPlan.present(config))
            if old and is_gone and is_edited(config, history, base, old):
                return old.bundle(config)
        return None


def _fingerprint(plan: PushPlan) -> bytes:
    """Return a value that changes with the services and their files, but not with comments."""
    return digest_of(repr((plan.services(), plan.files, plan.file_sets)).encode())
