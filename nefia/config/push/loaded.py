"""Remembers the services' files as the daemon has loaded them, since operators edit them in place.

An operator edits wg0.conf on this node, and then pushes it. By then the old content is gone from
the disk. If no earlier push had that content, only this copy in memory can put it into the history
for a rollback. The copy also tells whether the files on disk still need a reload.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec
from attrs import evolve

from nefia.base.errors import NefiaError
from nefia.config.files.reading import with_held_contents
from nefia.config.kinds import kind_of
from nefia.config.push.bundle import Bundle, digest_of
from nefia.config.push.changes import describe
from nefia.config.push.history import History
from nefia.config.push.installation import is_edited
from nefia.config.push.outline import Outline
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
        """The files that were last loaded."""
        self._images: dict[str, object] = {}
        """The container images at that time. A build or a pull gives a tag another one."""
        self._outline = Outline({}, {}, {})
        self._states: dict[bytes, PushPlan] = {}
        """The last two loaded states since a push, by fingerprint and oldest first. If an edit is
        reloaded before it is pushed, the state to keep is the older of the two.
        """

    def note(self, config: Config, is_pushed: bool) -> None:
        """Record that the files on disk were loaded.

        With `is_pushed`, they are in the history already, so no state needs to be kept.
        """
        self._newest = b""
        with suppress(NefiaError):
            plan = PushPlan.present(config)
            self._newest = _fingerprint(plan)
            self._files = dict(plan.files)
            self._images = _images_of(config)
            self._outline = Outline.of(plan)
            earlier = [each for each in self._states.items() if each[0] != self._newest]
            if not is_pushed:
                state = evolve(plan, file_sets=with_held_contents(plan.file_sets))
                self._states = dict([*earlier[-1:], (self._newest, state)])
        if is_pushed:
            self._states = {}

    def note_amendment(self, config: Config, paths: Collection[Path]) -> None:
        """Record that these files were loaded, unless others still need a reload."""
        with suppress(NefiaError):
            plan = PushPlan.present(config)
            files = {path: file for path, file in plan.files.items() if path not in paths}
            files |= {path: file for path, file in self._files.items() if path in paths}
            has_its_files = self._newest == _fingerprint(evolve(plan, files=files))
            if has_its_files and self._images == _images_of(config):
                self.note(config, is_pushed=not self._states)

    def earliest(self) -> PushPlan | None:
        """Return the oldest state that is remembered, for a node that has had no push yet."""
        return next(iter(self._states.values()), None)

    def is_on_disk(self, config: Config) -> bool:
        """Return whether the disk still has what was last loaded. Raises NefiaError."""
        has_its_files = self._newest == _fingerprint(PushPlan.present(config))
        return has_its_files and self._images == _images_of(config)

    def changed_by(self, config: Config, plan: PushPlan) -> set[str]:
        """Return the services that would differ from what was loaded. Raises NefiaError."""
        changed = self._outline.changed_by(config, plan)
        if earliest := self.earliest():  # An edit may have been reloaded before the first push.
            changed |= Outline.of(earliest).changed_by(config, plan)
        for service in config.services:
            if any(self._images.get(name) != it for name, it in kind_of(service).images()):
                changed.add(service.name)
        return changed

    def edited(self, present: PushPlan) -> set[Path]:
        """Return the paths in `present` whose content or mode has changed since the last load."""
        return {path for path, file in present.files.items() if self._files.get(path, file) != file}

    def edited_away(
        self, config: Config, history: History, base: Version, pushed: bytes
    ) -> Bundle | None:
        """Return what this node ran before the edits in the bundle `pushed`.

        Return None if nothing needs saving, as when that state is just the version `base`.
        """
        with suppress(NefiaError):
            new = PushPlan.of(config, Bundle.decode(pushed))
            states = reversed(self._states.items())
            fingerprint, old = next((it for it in states if describe(it[1], new)), (b"", None))
            if old is None:
                return None
            if fingerprint == _fingerprint(PushPlan.present(config)):
                return None  # The installation itself keeps what is still on disk.
            if is_edited(config, history, base, old):
                return old.bundle(config)
        return None


def _fingerprint(plan: PushPlan) -> bytes:
    """Return a value that changes with the services and their files, but not with comments."""
    # The `repr` of large sets would hold the interpreter's lock, and with it the heartbeats.
    settings = repr((plan.services(), sorted(plan.files.items())))
    return digest_of(msgspec.msgpack.encode((settings, plan.file_sets)))


def _images_of(config: Config) -> dict[str, object]:
    return dict(each for service in config.services for each in kind_of(service).images())
