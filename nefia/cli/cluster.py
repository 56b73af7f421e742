"""`nefia cluster`: who is in the cluster, who leads, and changes of both."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from nefia.admin.why import degradations, services_failing
from nefia.base.errors import (
    EXIT_DEGRADED,
    AddressUnavailable,
    AlreadyInitialized,
    DataDamaged,
    DataInUse,
    DiskFailed,
    NefiaError,
    Permission,
)
from nefia.cli.bootstrap import initialize_with_tls
from nefia.cli.completion import node_ids
from nefia.cli.framework import (
    Group,
    Setup,
    argument_or_option,
    changing,
    pass_setup,
    reading,
    reading_state,
    timeout_option,
)
from nefia.cli.invite import invite, join
from nefia.cli.output import (
    STRUCTURED,
    Spinner,
    header_of,
    label_of,
    line,
    note,
    show_fields,
    show_objects,
    show_table,
)
from nefia.cli.snapshot import take
from nefia.cli.watch import live, why

if TYPE_CHECKING:
    from collections.abc import Sequence

    from nefia.storage.recovery.execute import RecoveryOutcome
    from nefia.storage.recovery.plan import Summary

MEMBERSHIP_TIMEOUT_SECONDS = 150.0
"""Longer than the leader itself takes at most to add a node and have it catch up."""
CHECK_LEADER_SECONDS = 1.0
"""How long a follower's `status --check` waits to hear of the leader's services."""

STATUS_FIELDS = ("node_id", "state", "is_leader", "leader_id")
STATUS_LABEL_WIDTH = 12
MEMBER_COLUMNS = ("id", "address", "state", "local")
MEMBER_WIDTHS = (8, 17, 10)
EVENT_COLUMNS = ("at", "kind", "node_id", "term", "detail", "reason", "asked_by")
REMARKS = ("note", "warning", "hint")
"""What an answer says besides the object asked for: shown on stderr, in tables only."""
FOR_PROGRAMS = ("evidence",)
"""What `nefia cluster why` says in words: in JSON and YAML only."""
SURVIVOR_COLUMNS = ("node", "lineage", "entries", "last term", "term", "voters")
STDOUT = "-"

LOST_MAJORITY_WARNING = """\
Changes that were acknowledged and that no survivor's log holds are lost.
That no two nodes lead at once holds only while every node that was left out stays off:
keep it off, empty its data directory, and only then start it and add it again."""


@click.group(cls=Group)
def cluster() -> None:
    """The cluster and its members."""


cluster.add_command(take)
cluster.add_command(invite)
cluster.add_command(join)
cluster.add_command(why)
cluster.add_command(live)


@cluster.command()
@click.option("--if-needed", is_flag=True, help="Succeed if this node has a cluster already.")
@click.option(
    "--force", is_flag=True, help="Even if a peer has a cluster already; this one is to stay."
)
@click.option(
    "--tls",
    is_flag=True,
    help="Make an authority and this node's certificate too, and enter them in nefia.yaml.",
)
@timeout_option
@pass_setup
def init(setup: Setup, if_needed: bool, force: bool, tls: bool, timeout: float | None) -> None:
    """Create a cluster with this node as its only member.

    Refused where one of the configured peers belongs to a cluster already.
    """
    try:
        if tls:
            cluster_id = initialize_with_tls(setup, force=force)
        else:
            cluster_id = setup.initialize(timeout, force=force)
    except AlreadyInitialized as error:
        if not if_needed:
            raise
        note(f"{error.message}; nothing was changed.")
    else:
        line(f"Cluster ID: {cluster_id}")


@cluster.command()
@reading
@click.option("--check", is_flag=True, help="Exit with 3, and say why, if anything is amiss.")
@pass_setup
def status(setup: Setup, form: str, timeout: float | None, check: bool) -> int:
    """How this node sees itself and its cluster."""
    try:
        result = setup.ask("status", timeout=timeout)
    except (AddressUnavailable, DataDamaged, DataInUse, DiskFailed) as error:  # no node runs yet
        if not check:
            raise
        note(f"degraded: {error.message}")
        return EXIT_DEGRADED
    if form in STRUCTURED:
        STRUCTURED[form](result)
    else:
        keys = STATUS_FIELDS if form == "table" else _with_others(STATUS_FIELDS, [result])
        shown = result | {"services": _services(result)}
        flat = _flattened({key: shown.get(key) for key in keys})
        fields = {label_of(key): value for key, value in flat}
        show_fields(fields, STATUS_LABEL_WIDTH)
        _remark(result)
    found = degradations(result) + _failing_on_leader(setup, result) if check else []
    for each in found:
        note(f"degraded: {each}")
    return EXIT_DEGRADED if found else 0


@cluster.command()
@reading
@pass_setup
def members(setup: Setup, form: str, timeout: float | None) -> None:
    """All members, unreachable ones too."""
    result = setup.ask("members", timeout=timeout)
    if form in STRUCTURED:
        STRUCTURED[form](result)
        return
    rows = result["members"]
    keys = MEMBER_COLUMNS if form == "table" else _with_others(MEMBER_COLUMNS, rows)
    headers = [header_of(key) for key in keys]
    show_table(headers, ([_member_cell(row, key) for key in keys] for row in rows), MEMBER_WIDTHS)
    _remark(result)


def _failing_on_leader(setup: Setup, status: dict[str, Any]) -> list[str]:
    """A clause for each service that fails there, if another node leads."""
    if status["leader_id"] in (None, status["node_id"]):
        return []
    try:
        listed = setup.read("service_list", consistency=None, timeout=CHECK_LEADER_SECONDS)
    except NefiaError:
        return []  # it may be handing over; if it is gone, the status says so within moments
    return services_failing(listed)


def _services(status: dict[str, Any]) -> str | None:
    """Those of the leader, with their states on this node if it leads or nobody does."""
    services, leader = status.get("services", []), status["leader_id"]
    if services and leader and not status["is_leader"]:
        return f"{', '.join(each['name'] for each in services)} (on {leader})"
    return ", ".join(f"{each['name']} {each['state']}" for each in services) or None


def _flattened(fields: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Nested objects as fields of their own: `disk: {free_bytes: 1}` is `disk_free_bytes: 1`."""
    for key, value in fields.items():
        if isinstance(value, list) and any(isinstance(each, dict) for each in value):
            value = {str(number): each for number, each in enumerate(value, 1)}
        if isinstance(value, dict) and value:
            yield from _flattened(value, f"{prefix}{key}_")
        else:
            yield prefix + key, None if value == {} else _listed(value)


def _member_cell(member: dict[str, Any], key: str) -> object:
    if key == "local":
        return "*" if member.get(key) else ""
    return member.get(key)


def _with_others(keys: tuple[str, ...], objects: Iterable[dict[str, Any]]) -> tuple[str, ...]:
    """`keys`, then whatever else the objects have."""
    others = dict.fromkeys(key for each in objects for key in each)
    return (*keys, *(key for key in others if key not in (*keys, *REMARKS, *FOR_PROGRAMS)))


def _remark(result: dict[str, Any]) -> None:
    for key in REMARKS:
        if result.get(key):
            note(f"{key}: {result[key]}")


_ID = argument_or_option("id", "The member's id.", key="node_id", complete=node_ids)
reason_option = click.option("--reason", help="For the history and the log.")
dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Check, show voters and quorum before and after, and stop."
)


@cluster.command()
@argument_or_option("id", "The new node's id.", key="node_id")
@click.option("--addr", required=True, metavar="HOST:PORT", help="Where other nodes dial it.")
@click.option("--no-preflight", is_flag=True, help="Do not dial it first to check that it fits.")
@click.option("--no-wait", is_flag=True, help="Do not wait until it is a voter.")
@dry_run_option
@reason_option
@changing
@pass_setup
def add_peer(
    setup: Setup,
    /,
    node_id: str,
    addr: str,
    no_preflight: bool,
    no_wait: bool,
    dry_run: bool,
    reason: str | None,
    timeout: float | None,
    **common: Any,
) -> None:
    """Add a node: as a learner at first, as a voter once it has caught up."""
    with Spinner(f"adding {node_id}", lambda: _progress_of(setup, node_id)):
        result = setup.change(
            "add_peer",
            forward=setup.forward,
            id=node_id,
            addr=addr,
            preflight=False if no_preflight else None,
            wait=False if no_wait else None,
            dry_run=dry_run or None,
            reason=reason,
            timeout=MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout,
            **common,
        )
    if dry_run:
        _show_preview(result)
        return
    member = result.get("member") or {}
    address = member.get("address", addr)
    if not result["changed"]:
        line(f"{node_id} at {address} is a member already; nothing was changed.")
    elif member.get("voter"):
        line(f"{node_id} at {address} is a voter.")
    else:
        line(f"{node_id} at {address} is a learner; it becomes a voter once it has caught up.")


def _progress_of(setup: Setup, node_id: str) -> str:
    """What the leader says of the node that is being added."""
    result = setup.ask("members", timeout=1.0)
    member = next((each for each in result["members"] if each["id"] == node_id), None)
    if member is None:
        return "checking it"
    has, lag = member.get("match_index"), member.get("lag")
    if has is None or lag is None:
        return str(member["state"])
    left = member.get("estimate_ms")
    remaining = f", about {left / 1000:.0f} s left" if left else ""
    return f"{member['state']}, {has} of {has + lag} entries{remaining}"


def _show_preview(result: dict[str, Any]) -> None:
    """What `--dry-run` is answered."""
    before, after = result["before"], result["after"]
    rows = ((label_of(key), before[key], after[key]) for key in before)
    shown = ((label, _listed(was), _listed(will)) for label, was, will in rows)
    show_table(("", "BEFORE", "AFTER"), shown)
    note("Nothing was changed.")


def _listed(value: object) -> object:
    return ", ".join(map(str, value)) or "-" if isinstance(value, list) else value


@cluster.command()
@_ID
@click.option(
    "--force", is_flag=True, help="Even if no further node may fail then, or none can serve."
)
@click.option(
    "--revoke",
    is_flag=True,
    help="Lock out its keys for good too: for a machine that is lost or stolen.",
)
@dry_run_option
@reason_option
@changing
@pass_setup
def remove_peer(
    setup: Setup,
    /,
    node_id: str,
    force: bool,
    revoke: bool,
    dry_run: bool,
    reason: str | None,
    timeout: float | None,
    **common: Any,
) -> None:
    """Remove a member."""
    result = setup.change(
        "remove_peer",
        forward=setup.forward,
        id=node_id,
        force=force or None,
        revoke=revoke or None,
        dry_run=dry_run or None,
        reason=reason,
        timeout=MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout,
        **common,
    )
    if dry_run:
        _show_preview(result)
        return
    line(
        f"{node_id} is removed."
        if result["changed"]
        else f"{node_id} was no member; nothing was changed."
    )
    if revoke:
        _show_locks(node_id, result)


def _show_locks(node_id: str, result: dict[str, Any]) -> None:
    locked, shared = result["locked_keys"], result["shared_keys"]
    if locked or not shared:
        note(f"Its key opens the cluster no more. To come back, {node_id} needs a new one.")
        note(
            "If it was stolen, replace the keys and tokens of the services, and the authority too "
            "if cluster-ca-key.pem was on it."
        )
    if shared:
        note(
            f"{'A' if locked else 'Its'} key that {node_id} has shown still opens the cluster, as "
            "other members have the same: give them keys of their own, and replace the authority."
        )


@cluster.command()
@click.option(
    "--to",
    metavar="ID",
    help="The next leader. Else it is the fittest that is up to date.",
    shell_complete=node_ids,
)
@reason_option
@changing
@pass_setup
def transfer_leader(
    setup: Setup, /, to: str | None, reason: str | None, timeout: float | None, **common: Any
) -> None:
    """Hand leadership over to another node."""
    result = setup.change(
        "transfer_leader",
        to=to,
        reason=reason,
        timeout=MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout,
        **common,
    )
    phases = ", ".join(
        f"{name.removesuffix('_ms').replace('_', ' ')} {ms} ms"
        for name, ms in result["phases"].items()
    )
    leader, term = result["leader_id"], result["term"]
    line(
        f"{leader} leads in term {term} ({phases})."
        if phases
        else f"{leader} leads already, in term {term}; nothing was changed."
    )


@cluster.command()
@_ID
@click.option("--force", is_flag=True, help="Even if it is the last that can run the services.")
@reason_option
@changing
@pass_setup
def drain(
    setup: Setup, /, node_id: str, timeout: float | None, reason: str | None, **common: Any
) -> None:
    """Keep services and leadership off a node, for maintenance, until resume."""
    seconds = MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout
    result = setup.change("drain", id=node_id, reason=reason, timeout=seconds, **common)
    done = "is drained" if result["changed"] else "was drained already"
    line(f"{node_id} {done}: it runs no services until nefia cluster resume {node_id}.")


@cluster.command()
@_ID
@reason_option
@changing
@pass_setup
def resume(setup: Setup, /, node_id: str, reason: str | None, **common: Any) -> None:
    """Take a drained node into service again."""
    result = setup.change("resume", id=node_id, reason=reason, **common)
    line(f"{node_id} {'can serve again' if result['changed'] else 'was not drained'}.")


@cluster.command()
@click.option("--limit", type=click.IntRange(1), metavar="N", help="The newest so many; else 100.")
@reading_state
@pass_setup
def history(
    setup: Setup, limit: int | None, form: str, timeout: float | None, consistency: str | None
) -> None:
    """Elections, transfers, changes of members and recoveries, the oldest first."""
    result = setup.read("history", limit=limit, consistency=consistency, timeout=timeout)
    if form in STRUCTURED:
        STRUCTURED[form](result)
        return
    keys = EVENT_COLUMNS if form == "table" else _with_others(EVENT_COLUMNS, result["events"])
    show_objects(result["events"], keys)


# Going on without a lost majority.


@cluster.command()
@click.option("--lost", multiple=True, metavar="ID", help="A voter that is gone for good.")
@click.option(
    "--data-dir",
    "data_dirs",
    multiple=True,
    metavar="DIRECTORY",
    type=click.Path(path_type=Path),
    help="The data directory of another survivor.",
)
@click.option(
    "--summary",
    "summaries",
    multiple=True,
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="What --export wrote on another survivor.",
)
@click.option("--plan", is_flag=True, help="Show what would be done, and change nothing.")
@click.option("--export", metavar="FILE", help="Only write this node's summary; - is stdout.")
@click.option("--follow", metavar="LINEAGE", help="On another survivor: what recover has printed.")
@click.option("--reason", default="", help="For the history.")
@pass_setup
def recover(
    setup: Setup,
    /,
    export: str | None,
    follow: str | None,
    plan: bool,
    **request: Any,
) -> None:
    """Go on without a lost majority, on the stopped survivor whose log is the newest.

    Every voter has to be accounted for: as this node, by --data-dir or --summary, or by --lost.
    """
    if export and follow:
        raise click.UsageError("--export and --follow exclude each other.")
    if export is not None:
        _export(setup, export)
    elif follow is not None:
        _follow(setup, follow)
    else:
        _recover(setup, plan, request)


def _export(setup: Setup, target: str) -> None:
    import trio

    from nefia.storage.recovery import execute as act
    from nefia.storage.recovery.plan import to_json

    text = to_json(trio.run(act.export, setup.load_cluster()))
    if target == STDOUT:
        line(text.rstrip())
        return
    try:
        Path(target).write_text(text)
    except OSError as error:
        raise Permission(f"cannot write {target}: {error.strerror}") from error
    line(f"{target} holds the summary of this node.")


def _follow(setup: Setup, text: str) -> None:
    import trio

    from nefia.storage.recovery import execute as act
    from nefia.storage.recovery.plan import Ticket

    ticket = Ticket.parse(text)
    summary = trio.run(act.follow, setup.load_cluster(), ticket)
    line(f"{summary.node_id} follows the lineage {ticket.lineage}. Start its daemon.")


def _recover(setup: Setup, plan_only: bool, request: dict[str, Any]) -> None:
    from functools import partial

    import trio

    from nefia.storage.recovery import execute as act

    config = setup.load_cluster()
    asked = act.RecoveryRequest(**request)
    outcome = trio.run(
        partial(act.recover, config, asked, plan_only=plan_only, show=_show_survivors)
    )
    _show_plan(outcome)
    note(LOST_MAJORITY_WARNING)
    if outcome.ticket is None:
        line("Nothing was changed. Without --plan, this is what will be done.")
        return
    line(f"Recovered. The lineage of this cluster is now {outcome.ticket.lineage}.")
    line("Start the daemon of this node.")
    for survivor in outcome.plan.survivors[1:]:
        line(f"On {survivor.node_id}, while it is stopped, run:")
        line(f"  nefia cluster recover --follow {outcome.ticket}")


def _show_survivors(survivors: Sequence[Summary]) -> None:
    """What the log of each holds, the newest first."""
    newest_first = sorted(survivors, key=lambda each: each.position, reverse=True)
    show_table(
        [header.upper() for header in SURVIVOR_COLUMNS],
        (
            (
                each.node_id,
                each.lineage or "original",
                f"{each.first_index}-{each.last_index}"
                if each.first_index <= each.last_index
                else "none",
                each.last_term,
                each.term,
                ", ".join(sorted(each.configuration.voters)),
            )
            for each in newest_first
        ),
    )
    for each in newest_first:
        if each.missing:
            note(f"The log of {each.node_id} is damaged: {each.missing}.")


def _show_plan(outcome: RecoveryOutcome) -> None:
    plan = outcome.plan
    now, then = plan.winner.configuration.voters, plan.configuration.voters
    line(f"{plan.winner.node_id} wins: no survivor's log is newer.")
    line(f"Voters now:       {', '.join(sorted(now))}")
    line(f"Voters from then: {', '.join(sorted(then))}")
    line(f"Left out:         {', '.join(plan.lost + plan.dropped) or 'nobody'}")
    for member in outcome.answering:
        note(f"{member.id} is not off: something answers at {member.address}.")
