"""Installs a pushed version of the configuration on this node, and keeps what it overwrites.

Suppose that this node has version 3, somebody has edited a file here, and version 4 arrives. The
edited files are first saved in the history as `3.1`, so that a rollback can bring them back.

Each state of the files is a `PushPlan`. `describe(a, b)` is empty if installing `b` over `a` would
change nothing.
"""

import os

from attrs import evolve

from nefia.config.files import writer
from nefia.config.files.data import refuse
from nefia.config.files.sets import contents_of
from nefia.config.push.bundle import Bundle, digest_of
from nefia.config.push.changes import describe
from nefia.config.push.history import History
from nefia.config.push.plan import PushPlan
from nefia.config.push.store import Version
from nefia.config.schema.top_level import Config
from nefia.state.records import Statement


def install(
    config: Config, history: History, statement: Statement, data: bytes, now_s: int
) -> None:
    """Write the files, unless they are invalid here: the daemon would not start again.

    It can be repeated after any failure. Raises NefiaError.
    """
    store = history.store
    version = Version(statement.version, statement.body)
    store.finish()  # Complete an interrupted installation before any file is compared.
    history.add_pushed(statement)
    if store.installed() != version:
        bundle = Bundle.decode(data)
        plan = PushPlan.of(config, bundle)
        plan.writes(config)  # This writes nothing, but raises if a write would be refused.
        plan.validate(config)
        refuse(plan.data(config))
        keep_overwritten(config, history, plan, version, now_s)
        if plan.file_sets:
            writer.submit(config, history.cluster_id, statement, data, is_check=False)
            plan = PushPlan.of(config, bundle)  # nefia.yaml may have been edited meanwhile.
        store.install(version, plan.writes(config))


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
