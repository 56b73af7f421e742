"""Installs a pushed version of the configuration on this node, and keeps what it overwrites.

Suppose that this node has version 3, somebody has edited a file here, and version 4 arrives. The
edited files are first saved in the history as `3.1`, so that a rollback can bring them back.

Each state of the files is a `PushPlan`. `describe(a, b)` is empty if installing `b` over `a` would
change nothing.
"""

import os
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from attrs import define, evolve

from nefia.base.errors import Conflict, NefiaError
from nefia.config.files import reading, writer
from nefia.config.files.data import refuse
from nefia.config.files.scans import one_look
from nefia.config.files.sets import Entry, FileSet, contents_of, differing, entries_of
from nefia.config.files.users import lineage
from nefia.config.loader import services_in_text
from nefia.config.push.bundle import Bundle, digest_of
from nefia.config.push.changes import describe
from nefia.config.push.history import History
from nefia.config.push.plan import PushPlan
from nefia.config.push.store import Version
from nefia.config.push.uploads import Uploads
from nefia.config.schema.top_level import Config
from nefia.config.service_files import current_text
from nefia.state.records import Statement


class Installation:
    """One version on its way onto this node's disk: `stage`, and then `swap` or `discard`.

    It can be repeated after any failure. All methods but `hang_up` block, and raise NefiaError.
    """

    def __init__(
        self,
        config: Config,
        history: History,
        statement: Statement,
        data: bytes,
        now_s: int,
        *,
        is_leader: bool,
    ) -> None:
        self.config = config
        self.version = Version(statement.version, statement.body)
        self.services = config.services
        """The services of the new version. This and the next three are known after `stage`."""
        self.changed: set[str] = set()
        """The entries of `files:` that change."""
        self.changed_sets: set[str] = set()
        """The services that bring those entries."""
        self.replaced: set[str] = set()
        """The real paths of the other files that change."""
        self._history = history
        self._statement = statement
        self._data = data
        self._now_s = now_s
        self._is_leader = is_leader
        self._staged: _Staged | None = None
        self._first_found: set[str] | None = None

    def stage(self) -> None:
        """Write the files under hidden names, unless they are invalid here.

        With invalid files the daemon would not start again.
        """
        self.discard()
        config = self.config
        store = self._history.store
        store.finish()  # Complete an interrupted installation before any file is compared.
        self._history.add_pushed(self._statement)
        if store.installed() == self.version:
            return
        text = current_text(config)
        plan = PushPlan.of(config, Bundle.decode(self._data))
        writes = plan.writes(config)
        plan.validate(config)
        with one_look():
            refuse(plan.data(config))
            found = entries_at(config, plan)
            uploads = Uploads.of(config, self._history, plan, found, is_leader=self._is_leader)
            plan = uploads.added_to(plan)
            keep_overwritten(config, self._history, plan, self.version, self._now_s)
        uploads.keep(config, self.version.number)
        self._note_changes(plan, found, writes)
        store.stage(self.version, writes)
        self._staged = _Staged(text, plan, found)
        if plan.file_sets:
            with ExitStack() as undo:
                undo.callback(self.discard)
                deletable = self._deletable(plan, found)
                self._staged.sets = writer.stage(
                    config, self._history.cluster_id, self._statement, self._data, deletable
                )
                undo.pop_all()
        if text != current_text(config):  # The validators take their time.
            self.discard()
            raise Conflict(f"{config.path} was edited during the installation")

    def _deletable(self, plan: PushPlan, found: dict[str, Entry]) -> tuple[str, ...]:
        """Return the paths that the writer may delete. It leaves any other file where it is.

        A service may store an upload while the leader waits for jobs. No review has seen that
        file, so a push deletes only what was there at its first look. A rollback has `Uploads`.
        """
        if self._first_found is None or plan.is_rollback:
            self._first_found = {*found}
        return tuple((found.keys() & self._first_found) - entries_of(plan.file_sets).keys())

    def _note_changes(
        self, plan: PushPlan, found: dict[str, Entry], writes: Iterable[Path]
    ) -> None:
        self.services = services_in_text(self.config, plan.text)
        self.replaced = {*map(str, writes)}
        coming = entries_of(plan.file_sets)
        self.changed = {*differing(found, coming)}
        tops = {top for path in self.changed for top in lineage(path)}
        self.changed_sets = {it.service for it in plan.file_sets if not tops.isdisjoint(it.paths)}

    def is_up_to_date(self) -> bool:
        """Return whether the files are staged, and the disk is as it was then."""
        staged = self._staged
        if staged is None or staged.text != current_text(self.config):
            return False
        return staged.found == entries_at(self.config, staged.plan)

    def swap(self) -> None:
        """Put the files in place. If the error's `changed` is False, all old files stay."""
        if (staged := self._staged) is None:
            assert self._history.store.installed() == self.version
            return
        if staged.sets:
            staged.sets.swap()
        self._staged = None
        try:
            self._history.store.swap()
        except NefiaError as error:
            error.changed = True
            raise

    def discard(self) -> None:
        if staged := self._staged:
            self._staged = None
            self._history.store.discard(map(Path, self.replaced))
            if staged.sets:
                staged.sets.discard()

    def hang_up(self) -> None:
        """Let the writer end, if it still waits."""
        if (staged := self._staged) and staged.sets:
            staged.sets.hang_up()


@define
class _Staged:
    text: str
    """The text of nefia.yaml into which the plan has merged the services."""
    plan: PushPlan
    found: dict[str, Entry]
    """What the disk had in the place of the plan's `files:`."""
    sets: writer.StagedFiles | None = None


def entries_at(config: Config, plan: PushPlan) -> dict[str, Entry]:
    """Return what this node has at the paths that the plan would write or delete."""
    paths = [path for each in plan.file_sets for path in each.paths if path in each.entries]
    sets = [FileSet("", (*dict.fromkeys([*paths, *plan.absent_files()]),), {})]
    return entries_of(reading.current(config, sets))


def keep_overwritten(
    config: Config, history: History, plan: PushPlan, version: Version, now_s: int
) -> None:
    """Add this node's files to the history, if `plan` would overwrite local edits in them."""
    base = history.store.installed()
    if base.number > version.number or any(
        each.version == base and each.cluster_id != history.cluster_id for each in history.entries()
    ):
        base = Version()  # The installed version is from an earlier cluster.
    history.add_unsigned(base, now_s)
    present = PushPlan.present(config, plan)
    if not (describe(present, plan) and is_edited(config, history, base, present)):
        return
    ours = (each for each in history.entries() if each.cluster_id == history.cluster_id)
    kept = (stored_plan(config, history, it.version) for it in ours if it.number == base.number)
    if not any(old and _is_between(old, present, plan) for old in kept):
        history.add_local(base.number, present.bundle(config), now_s)


def _is_between(old: PushPlan, state: PushPlan, new: PushPlan) -> bool:
    """Return whether `state` is only a half-finished installation of `new` over `old`.

    The file sets are written first. After a crash, each of their entries is therefore as in `old`
    or as in `new`, and everything else is still as in `old`. Such a state has no edits to keep.
    """
    was = _set_entries(old)
    now = _set_entries(state)
    coming = _set_entries(new)
    if any(now.get(path) not in (was.get(path), coming.get(path)) for path in was | now):
        return False
    return not _differ(evolve(old, file_sets=()), evolve(state, file_sets=()))


def _set_entries(plan: PushPlan) -> dict[str, object]:
    return {path: entry for each in plan.file_sets for path, entry in each.entries.items()}


def _differ(one: PushPlan, other: PushPlan) -> bool:
    # Both directions count, since a diff leaves out the files that only its first side has.
    return bool(describe(one, other) or describe(other, one))


def is_edited(config: Config, history: History, base: Version, state: PushPlan) -> bool:
    """Return False only if `state` is known to be version `base`. Raises NefiaError."""
    last = stored_plan(config, history, base)
    return last is None or _differ(last, state)


def is_untouched(config: Config, history: History) -> bool:
    """Return whether nobody has written a service's file since this node's last installation.

    The content cannot tell that: a deployment may bring the same files again on purpose. Nor can
    the mtime, which `rsync -a` and `tar` take from the build. Only the kernel sets the ctime.
    """
    plan = stored_plan(config, history, history.store.installed())
    if plan is None or config.path is None:
        return False
    installed_ns = history.store.installed_ns()
    try:
        paths = [str(config.path), *map(str, plan.files), *contents_of(plan.file_sets)]
        return all(os.stat(path).st_ctime_ns <= installed_ns for path in paths)
    except OSError:
        return False


def left_out_by_rollback(config: Config, history: History, name: str, plan: PushPlan) -> list[str]:
    """Warn of the local edits that a rollback to version `name` does not bring back.

    A rollback to `3`, for example, does not restore this node's `3.1`. Raises NefiaError.
    """
    own = {
        other: stored_plan(config, history, kept.version)
        for other, kept in history.by_name().items()
        if other.partition(".")[0] == name and not kept.is_pushed
    }
    return [
        "warning: a push has overwritten local edits here, which this rollback does not restore; "
        f"to get them back, run nefia config rollback {other} on this node"
        for other, state in own.items()
        if state and describe(plan, state)
    ]


def stored_plan(config: Config, history: History, version: Version) -> PushPlan | None:
    """Return the plan of a version, if this node has its bundle whole. Raises NefiaError."""
    data = history.store.bundle(version)
    if not data or digest_of(data) != version.digest:
        return None
    return PushPlan.of(config, Bundle.decode(data))
