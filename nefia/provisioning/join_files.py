"""Gives a joining machine the services' files, as the inviting member has them."""

import grp
import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from attrs import frozen

from nefia.base.errors import InvalidConfiguration, Permission
from nefia.config import Config
from nefia.config.files import writing
from nefia.config.files.data import DataRules, data_in, refuse
from nefia.config.files.sets import FileSet
from nefia.config.push import DIRECTORY
from nefia.config.push.store import PushStore, Version
from nefia.config.service_files import COPIED_MODE, File, directory_of
from nefia.provisioning.join_answer import JoinAnswer, SentFile
from nefia.tls.keystore import write_file

COPIES = "before-join"
UNCHANGED = -1
"""The id with which `os.chown` leaves an owner as it is."""


@frozen
class JoinedFiles:
    """What `join` does with the files of one answer. Only `write` changes anything."""

    version: Version
    sets: tuple[FileSet, ...]
    files: dict[Path, File]
    """The files to write if they are missing. Another content at such a path is a conflict."""
    replaced: dict[Path, File]
    """Scripts that differ here. They are replaced, as the last push has done on the members."""
    kept: list[Path]
    """Scripts that differ here and stay: before a cluster's first push, that may be on purpose."""
    owners: dict[Path, tuple[int, int]]
    """The uid and gid for each file that needs another owner than root."""

    @classmethod
    def of(cls, answer: JoinAnswer) -> JoinedFiles:
        """Raises InvalidConfiguration if this machine lacks an owner."""
        plan = cls(
            answer.version(), answer.file_sets or (), files={}, replaced={}, kept=[], owners={}
        )
        for each in answer.files:
            path = Path(each.path)
            file = File(each.content, each.mode & COPIED_MODE, each.group)
            if not (each.optional and differs(path, file)):
                plan.files[path] = file
            elif plan.version.number and path.is_file():
                plan.replaced[path] = file
            else:
                plan.kept.append(path)
                continue
            if (ids := _ids_of(each)) != (UNCHANGED, UNCHANGED) and os.geteuid() == 0:
                plan.owners[path] = ids
        return plan

    def places(self) -> Iterator[Path]:
        """Yield the paths that nobody but root should be able to change.

        A file may belong to the same user here as on the member. Then only its directory counts.
        """
        for path in self.files | self.replaced:
            uid, _ = self.owners.get(path, (UNCHANGED, UNCHANGED))
            is_owned = path.is_file() and not path.is_symlink() and path.stat().st_uid == uid
            yield path.parent if is_owned else path

    def check(self, config: Config) -> None:
        """Raise NefiaError unless the sets can be installed, and pass their validators."""
        refuse(data_in(self.sets, DataRules.of(config.services)))
        writing.check(config, self.sets, self.files | self.replaced)

    def write(self, config: Config) -> Iterator[str]:
        """Write the files and record their version, and yield what was done. Raises NefiaError.

        Without that record, the daemon would install the last push over every later edit.
        """
        assert config.path is not None
        try:
            copies = self._keep_copies(config)
        except OSError as error:
            raise Permission(f"{error.filename} cannot be copied: {error.strerror}") from None
        if copies:
            yield f"Kept this machine's own versions of the members' files below {copies}."
        for path, file in (self.files | self.replaced).items():
            if path in self.replaced or not path.exists():
                file.write(path.resolve())
                yield f"Wrote {path}."
        for path, ids in self.owners.items():
            try:
                os.chown(path, *ids)
            except OSError as error:
                raise Permission(f"{path} cannot be given its owner: {error.strerror}") from None
        for changed in writing.install(config, self.sets):
            yield f"{'Wrote' if os.path.lexists(changed) else 'Removed'} {changed}."
        if self.version != (store := PushStore(config.path)).installed():
            store.install(self.version, {})

    def _keep_copies(self, config: Config) -> Path | None:
        """Copy the files that `write` replaces or removes. Return their directory, if any."""
        scripts = {str(path): File.read(path).content for path in self.replaced}
        old = scripts | writing.overwritten(config, self.sets)
        copies = directory_of(config) / DIRECTORY / COPIES
        for path, content in old.items():
            copies.parent.mkdir(mode=0o700, exist_ok=True)
            write_file(copies / Path(path).relative_to("/"), bytes(content), 0o600)
        return copies if old else None


def differs(path: Path, file: File) -> bool:
    """Return whether something else than the content of `file` is at `path`."""
    with suppress(OSError):
        if path.is_file():
            return path.read_bytes() != file.content
    return os.path.lexists(path)


def _ids_of(file: SentFile) -> tuple[int, int]:
    """Return the user and group here. Without them, a service could not read its file."""

    def lacks(what: str) -> InvalidConfiguration:
        return InvalidConfiguration(
            f"{file.path} belongs to the {what}, which this machine lacks",
            hint="create it, or install the package that does, and run the command again",
        )

    user, group = (file.owner.user, file.owner.group) if file.owner else ("", "")
    uid = UNCHANGED
    gid = UNCHANGED
    try:
        if user and os.geteuid() == 0:
            uid = int(user) if user.isdecimal() else pwd.getpwnam(user).pw_uid
    except KeyError:
        raise lacks(f'user "{user}"') from None
    try:
        if file.group or group:
            gid = int(group) if group.isdecimal() else grp.getgrnam(file.group or group).gr_gid
    except KeyError:
        if file.group:  # Any other group has no more rights than everybody.
            raise lacks(f'group "{file.group}"') from None
    return uid, gid
