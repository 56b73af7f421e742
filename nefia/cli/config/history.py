"""`nefia config history` and `diff`. They read this node's disk, so they work without a daemon.

Each server keeps the recent pushed versions of the configuration, and the local edits that those
pushes have overwritten (`config.push.history`). A kept version is *verified* if it has a valid
signature of the operator key.
"""

import os
from collections.abc import Mapping
from contextlib import suppress

import click
from msgspec import Struct

from nefia.api.cluster import GetStatus
from nefia.api.pushes import VersionTrial
from nefia.base.errors import InvalidConfiguration, NefiaError, NotFound
from nefia.base.text import format_second
from nefia.cli.config.trial import known_trials
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.output import note, show, show_data, show_table
from nefia.state.limits import MAX_UTC_MS
lazy from nefia.config import ClusterConfig, Config, require_config
lazy from nefia.config.push.changes import describe
lazy from nefia.config.push.history import History
lazy from nefia.config.push.plan import PushPlan
lazy from nefia.config.push.store import Kept
lazy from nefia.config.service_files import directory_of
lazy from nefia.provisioning.statements import read_statements

FILES = "files"
"""Stands for this node's present files, in place of a version."""


class KeptVersion(Struct):
    name: str
    at: str
    """When it was pushed or overwritten."""
    in_force: bool
    """True if it is the version that this node has installed."""
    verified: bool = False
    by: str = ""
    node: str = ""
    """The user and the node that have pushed it, if that is known."""
    rollback_of: str = ""
    problem: str = ""
    """Why it is not verified."""
    result: str = ""
    """The state of its trial. It is empty without a daemon, and for a version that has had none."""
    error: str = ""
    """Why it has failed."""


@click.command(cls=NefiaCommand)
@pass_setup
def history(setup: Setup) -> None:
    """List the versions that this node has kept, and who has pushed them.

    These are the last ten pushes and what they have overwritten: 0 is the state before the first
    push, and 3.1 is version 3 with local edits. RESULT says whether a version is good, has failed,
    is on trial, was superseded during its trial, or is untried or partly tried since its services
    are stopped. Only that column needs the daemon.
    """
    kept = _history(setup, load_leniently(setup))
    trials = _trials(setup)
    listed = [(_listed(kept, each, trials), each) for each in reversed(kept.by_name().values())]
    if show_data({"versions": [version for version, _ in listed]}):
        return
    if not listed:
        note("This node has kept no versions. A server keeps them from the first push on.")
        return
    rows = [_row(it, each) for it, each in listed]
    show_table(("VERSION", "AT", "BY", "NODE", "VERIFIED", "RESULT", "NOTE"), rows)


def _row(listed: KeptVersion, kept: Kept) -> tuple[str, ...]:
    verified = "yes" if listed.verified else "no"
    result = listed.result.replace("_", " ")
    return listed.name, listed.at, listed.by, listed.node, verified, result, _remarks(listed, kept)


def _trials(setup: Setup) -> dict[str, VersionTrial]:
    """Return the trials by their versions' names, or none without a daemon."""
    with suppress(NefiaError):
        status = setup.call(GetStatus())
        trials = known_trials(setup, "linearizable" if status.leader_id else "local")
        newest = status.config_version.cluster if status.config_version else 0
        at_upgrade = min(trials, default=newest + 1) - 1  # That version counts as good.
        if at_upgrade:
            trials[at_upgrade] = VersionTrial(at_upgrade, "good", [])
        return {str(version): each for version, each in trials.items()}
    return {}


def _listed(history: History, kept: Kept, trials: Mapping[str, VersionTrial]) -> KeptVersion:
    is_installed = kept.version == history.store.installed()
    at = format_second(min(max(kept.at_s, 0), MAX_UTC_MS // 1000))
    listed = KeptVersion(history.name_of(kept), at, is_installed)
    if trial := trials.get(listed.name):
        listed.result = trial.state
        listed.error = trial.error
    try:
        origin = history.bundle(kept).origin
    except NefiaError as error:
        listed.problem = error.message
        return listed
    if origin:
        listed.by = origin.user
        listed.node = origin.node_id
        listed.rollback_of = origin.rollback_of
    listed.problem = history.why_unverified(kept)
    listed.verified = not listed.problem
    return listed


def _remarks(listed: KeptVersion, kept: Kept) -> str:
    remarks = {
        "in force": listed.in_force,
        f"rollback to {listed.rollback_of}": listed.rollback_of,
        "before the first push": not kept.number,
        "overwritten local edits": kept.number and kept.edit,
    }
    return ", ".join(text for text, applies in remarks.items() if applies)


@click.command(cls=NefiaCommand)
@click.argument("old", required=False)
@click.argument("new", default=FILES, required=False)
@click.option("--show-secrets", is_flag=True, help="Show the full differences, including secrets.")
@pass_setup
def diff(setup: Setup, old: str | None, new: str, show_secrets: bool) -> None:
    """Show the changes from the kept version OLD to NEW.

    `files` stands for this node's present files, and is the default of NEW. The default of OLD is
    the version in force.
    """
    config = load_leniently(setup)
    kept = _history(setup, config)
    old = _in_force(kept) if old is None else old
    before = _plan(config, kept, old)
    after = _plan(config, kept, new)
    changes = describe(
        before or PushPlan.present(config, after),
        after or PushPlan.present(config, before),
        reveal=show_secrets,
    )
    show({"old": old, "new": new, "changes": changes}, *changes or ["No differences."])


def _plan(config: Config, history: History, name: str) -> PushPlan | None:
    return None if name == FILES else PushPlan.of(config, history.bundle(history.find(name)))


def _in_force(history: History) -> str:
    installed = history.store.installed()
    for name, kept in history.by_name().items():
        if kept.version == installed:
            return name
    raise NotFound(
        "this node has no pushed version to compare its files with",
        hint="nefia config push --dry-run compares them with those of the other members",
    )


def load_leniently(setup: Setup) -> Config:
    """Load nefia.yaml, or only find it if it is invalid: that may be why the operator is here."""
    path = require_config(setup.config, os.environ)
    try:
        return setup.load_from(path)
    except InvalidConfiguration:
        state_dir = setup.socket_path().parent
        cluster = ClusterConfig(data_dir=state_dir / "cluster")
        return Config(path=path, state_dir=state_dir, cluster=cluster)


def _history(setup: Setup, config: Config) -> History:
    assert config.path is not None
    with suppress(NefiaError):
        if cluster_id := setup.call(GetStatus()).cluster_id:
            return History(config.path, cluster_id)

    return History(config.path, read_statements(directory_of(config))[0])
