"""Installs a committed version on this node, after keeping what it overwrites."""

from __future__ import annotations

from attrs import evolve

from nefia.config.files import writer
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
    store, version = history.store, Version(statement.version, statement.body)
    store.finish()  # Otherwise its renames would follow the comparison, and mix two versions.
    history.add_pushed(statement)
    if store.installed() != version:
        bundle = Bundle.decode(data)
        plan = PushPlan.of(config, bundle)
        plan.writes(config)
        plan.validate(config)
        _keep_overwritten(config, history, plan, version, now_s)
        if plan.file_sets:
            writer.submit(config, history.cluster_id, statement, data, is_check=False)
            plan = PushPlan.of(config, bundle)  # nefia.yaml may have been edited meanwhile.
        store.install(version, plan.writes(config))
    history.prune()


def _keep_overwritten(
    config: Config, history: History, plan: PushPlan, version: Version, now_s: int
) -> None:
    base = history.store.installed()
    if base.number > version.number or any(
        each.version == base and each.cluster_id != history.cluster_id for each in history.entries()
    ):
        base = Version()  # It is of an earlier cluster.
    history.add_unsigned(base, now_s)
    present = PushPlan.present(config, plan)
    if not (describe(present, plan) and is_edited(config, history, base, present)):
        return
    ours = (each for each in history.entries() if each.cluster_id == history.cluster_id)
    kept = (stored_plan(config, history, it.version) for it in ours if it.number == base.number)
    if not any(old and _is_between(old, present, plan) for old in kept):
        history.add_local(base.number, present.bundle(config), now_s)


def _is_between(old: PushPlan, state: PushPlan, new: PushPlan) -> bool:
    """Return whether `state` is `old` with some file sets' entries of `new`, as after a crash."""
    was, now, coming = (
        {path: entry for each in plan.file_sets for path, entry in each.entries.items()}
        for plan in (old, state, new)
    )
    one, other = (evolve(plan, file_sets=()) for plan in (old, state))
    is_mixed = all(now.get(path) in (was.get(path), coming.get(path)) for path in was | now)
    return is_mixed and not (describe(one, other) or describe(other, one))


def is_edited(config: Config, history: History, base: Version, state: PushPlan) -> bool:
    """Return False only if `state` is known to be version `base`. Raises NefiaError."""
    # Both directions count, since a diff leaves out the files that only its first side has.
    last = stored_plan(config, history, base)
    return last is None or bool(describe(last, state) or describe(state, last))


def left_out_by_rollback(config: Config, history: History, name: str, plan: PushPlan) -> list[str]:
    """Return a warning for each state of version `name` that was overwritten here, and that a
    rollback to `plan` does not bring back. Raises NefiaError."""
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
    is_whole = data and digest_of(data) == version.digest
    return PushPlan.of(config, Bundle.decode(data)) if data and is_whole else None
