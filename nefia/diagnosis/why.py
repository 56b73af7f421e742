"""Explains one node's status in plain sentences. `verdict` adds what the other members see.

The functions need only the node's own status, so they work when the cluster does not. On a follower
the caller also passes the leader's services, if it could get them, since only the leader knows
whether they run. The module is pure and imports little, because the command line uses it.
"""

from collections.abc import Iterator, Sequence
from typing import TypeAlias

from msgspec import Struct

from nefia.api import faults as found
from nefia.api.conditions import subject_of
from nefia.api.faults import LeaderServices as LeaderServices
from nefia.api.members import Members
from nefia.api.remarks import Coded, Fault, declaration_of, fact_of
from nefia.api.remarks.causes import FailedRecently, GaveUpOnService
from nefia.api.remarks.daemon import (
    CaExpired,
    CertificateExpired,
    MembersExpired,
    RenewalRefused,
    RenewByHand,
)
from nefia.api.remarks.faults import LogInRepair, NodeUnfit, NoLeader, NotAVoter, rough_duration
from nefia.api.remarks.net import OwnAddressMissing, RaftPortUnreachable
from nefia.api.services import ServiceStatus
from nefia.api.status import NOTHING_LISTENS, SnapshotOffer, Status
from nefia.base.text import capitalized

LAG_ENTRIES = 1000
"""A node that has more committed entries left to apply is reported as lagging."""
STEP = "step"
"""The level of a sentence that says what to do."""


class Sentence(Struct):
    """A part of the explanation."""

    text: str
    level: str = ""
    """The level of the condition that it states, `step`, or empty."""
    code: str = ""
    """The code of that condition."""


Sentences: TypeAlias = Iterator[Sentence | str]


def explanation(status: Status, leader_services: LeaderServices = None) -> list[Sentence]:
    """Return the services that are down, who leads, other problems, and what to do."""
    faults = found.faults_of(status, leader_services)
    said: list[Sentence | str] = [
        # A follower takes a service that is only moving for no fault.
        _stated(each.coded()) if each in faults else _capitalized(str(each))
        for each in found.services_down(status, leader_services)
    ]
    said += map(_stated, _reported_faults(status))
    match status.state:
        case "Uninitialized":
            said += _uninitialized(status)
        case "Removed":
            said += _removed(status)
        case "Leader":
            said += _leading(status)
        case _ if status.leader_id is None:
            said += _leaderless(status)
        case _:
            said += _following(status, leader_services)
    worded = {each.code for each in said if isinstance(each, Sentence)}
    said += (_stated(each.coded()) for each in faults if each.code() not in worded)
    for each in status.warnings_first():
        said.append(
            Sentence(_capitalized(f"{each.level}: {statement(each)}"), each.level, each.code)
        )
    for by_hand in status.find(RenewByHand):
        said += map(_step, by_hand.steps())
    return [Sentence(each) if isinstance(each, str) else each for each in said]


def explain(status: Status, leader_services: LeaderServices = None) -> list[str]:
    """Return the text of the `explanation`."""
    return [each.text for each in explanation(status, leader_services)]


def is_pressing(condition: Coded) -> bool:
    """Return whether somebody has to act: on a fault, a warning, or a notice that alerts."""
    if condition.level == "notice":
        return declaration_of(condition).alerts
    return condition.level in ("fault", "warning")


def statement(condition: Coded) -> str:
    """Return the condition's clause. The verdict ends with the steps of the pressing ones."""
    return fact_of(condition) if is_pressing(condition) else condition.message


def own_conditions(status: Status, leader_services: LeaderServices = None) -> list[Coded]:
    """Return the faults, the warnings and the notices that this node sees, in that order."""
    faults = [each.coded() for each in found.faults_of(status, leader_services)]
    return faults + _reported_faults(status) + status.warnings_first()


def degradations(status: Status, leader_services: LeaderServices = None) -> list[str]:
    """Return a clause for each problem that fails `status --check` on this node."""
    conditions = own_conditions(status, leader_services)
    return [each.message for each in conditions if each.level in ("fault", "warning")]


def _reported_faults(status: Status) -> list[Coded]:
    """Return the faults that the daemon has found, and that no other field of the status shows."""

    def key(fault: Coded) -> tuple[str, ...]:
        return fault.code, *subject_of(fault, status.node_id)

    shown = {key(each.coded()) for each in found.faults_of(status)}
    return [each for each in status.faults if key(each) not in shown]


def isolation(status: Status) -> Fault | None:
    """Return the fault on this node's own side that keeps the members from connecting to it."""
    kinds: tuple[type[Fault], ...] = (OwnAddressMissing, RaftPortUnreachable)
    return next(filter(None, (it.read(kind) for it in status.faults for kind in kinds)), None)


def silent_voters(status: Status) -> list[str]:
    """Return the ids of the voters that do not answer this node."""
    return [peer.id for peer in found.silent_voters(status)]


def needs_leader_services(status: Status) -> bool:
    """Return whether another node leads, whose services the caller should fetch."""
    return status.leader_id not in (None, status.node_id)


def services_in(members: Members | None, status: Status) -> LeaderServices:
    """Return the leader's services from a result of `members`, if the leader has answered it."""
    if members and needs_leader_services(status) and members.source == status.leader_id:
        return members.services
    return None


# Services.


def services_down(status: Status, leader_services: LeaderServices = None) -> list[str]:
    """Return a clause for each service that should run on the leader and does not."""
    return [*map(str, found.services_down(status, leader_services))]


def _service_summary(services: Sequence[ServiceStatus]) -> str:
    """Return sentences on the services that are as the operator wants them, each after a space."""
    running = [each.name for each in services if each.state == "running"]
    stopped = [each.name for each in services if not each.wanted]
    if not running:
        summary = ""
    elif len(running) == 1:
        summary = f" Service {running[0]} is running."
    elif len(running) == len(services):
        summary = f" All {len(running)} services are running."
    else:
        summary = f" {len(running)} of {len(services)} services are running."
    return summary + (f" An operator has stopped {_listed(stopped)}." if stopped else "")


# One explanation for each state.


def _uninitialized(status: Status) -> Sentences:
    yield _fault(NotAVoter, f"{status.node_id} does not belong to a cluster yet.")
    hint = status.hint or "to add it to one, run nefia cluster add-peer on the leader"
    yield _step(_capitalized(hint))


def _removed(status: Status) -> Sentences:
    node = status.node_id
    yield _fault(NotAVoter, f"{node} was removed from the cluster.")
    if status.locked_out:
        yield _step(
            "Stop its daemon: its key is revoked. To rejoin it needs a new key from the node that "
            f"has the CA key: run nefia cert issue --node {node} --replace and then add-peer, or "
            f"move its nefia.yaml and *.pem files away and run nefia cluster invite {node}."
        )
    else:
        yield _step(
            "Stop its daemon. To add it again, empty its data directory, start the daemon, and run "
            "nefia cluster add-peer on the leader."
        )
    # A node cannot tell that it has gone back in time.
    yield (
        "If this machine was reverted to a snapshot or restored from an image, never add it with "
        "its old data directory: acknowledged changes could be lost."
    )


def _leading(status: Status) -> Sentences:
    node = status.node_id
    evidence = status.evidence
    left_ms = evidence.lease_left_ms
    if left_ms is not None and left_ms > 0:
        yield f"{node} is the leader.{_service_summary(status.services)}"
    else:
        yield f"{node} is the leader, but its lease has expired, so it must not run the services."
    if not evidence.may_lead:
        yield (
            "It is a witness (may_lead: false), so it runs no services. It transfers leadership as "
            "soon as another node can lead."
        )
    elif evidence.fitness.unfit_because:
        yield _ineligibility(status)
        if evidence.fitness.is_because(FailedRecently):
            yield "It stays the leader as long as its services work."
    if hung := found.hung_disk(status):
        yield _stated(hung.coded())
        yield "It keeps the services until other voters show that they could store changes."
    if evidence.decision:
        yield evidence.decision
    yield from _unreachable_voters(status)
    yield from (_fault(LogInRepair, str(each)) for each in found.logs_in_repair(status))
    yield _failure_tolerance(status)


def _following(status: Status, leader_services: LeaderServices) -> Sentences:
    leader = status.leader_id
    summary = _service_summary(leader_services or ())
    yield f"{leader} ({status.leader_addr}) is the leader.{summary}"
    if leader_services is None and status.services:
        yield f"{leader} did not report whether the services are running."
    if obstacles := [*_obstacles(status)]:
        yield from obstacles
    else:
        yield _readiness(status)
    yield from _unreachable_voters(status)


def _readiness(status: Status) -> str:
    """Say whether this follower could take over, which needs a majority without the leader."""
    node = status.node_id
    reached = _reached(status)
    voters = status.evidence.voters
    reach = f"It reaches {len(reached)} of {len(voters)} voters, including itself."
    if len({*reached} - {status.leader_id}) >= status.evidence.quorum:
        return f"{node} is a follower and can take over. {reach}"
    if len(voters) == 2:
        return (
            f"{node} is a follower, but cannot take over if the leader fails. With two voters, the "
            "cluster and its services stop if either stops. Add a third, which may be a witness."
        )
    return f"{node} is a follower, but cannot take over if the leader fails now. {reach}"


def _leaderless(status: Status) -> Sentences:
    node = status.node_id
    evidence = status.evidence
    heard_ms = status.last_contact_ms
    since = "since it started" if heard_ms is None else f"for {rough_duration(heard_ms)}"
    # The node may be alone in a network partition while a majority runs the services.
    services = "The services may be down: " if status.services and not isolation(status) else ""
    yield _fault(NoLeader, f"{services}{node} has had no leader {since}.")
    if evidence.may_resume:
        yield "It led until its lease ran out, and leads again at once if a majority answers."
    obstacles = [*_obstacles(status)]
    yield from obstacles
    yield from _unreachable_voters(status)
    if isolation(status):
        return  # That fault says what to do, and no votes can arrive.
    yield from _votes(status)
    if len(_reached(status)) < evidence.quorum:
        yield _step(_restore_quorum(status))
    elif evidence.repair and evidence.repair.waiting:
        yield (
            f"{_listed(evidence.repair.waiting)} cannot lead, and may be unable to vote, until "
            "corrupt data there are repaired."
        )
        if not evidence.repair.wanted_index:
            yield _step(_stalled_repair(status))
    elif not obstacles and evidence.election is None:
        timeout = rough_duration(evidence.heartbeat_timeout_ms)
        yield f"It reaches a majority, so an election should start within {timeout}."


def _failure_tolerance(status: Status) -> str:
    left = status.failure_tolerance
    if len(status.evidence.voters) == 1:
        return "It is the only voter, so there is no failover."
    survived = status.service_tolerance
    if status.services and survived is not None and survived < left:
        failures = "no failure" if survived == 0 else f"the failure of only {survived}"
        return (
            f"{left} more of its voters may fail, but the services survive {failures}, since too "
            "few nodes could take over."
        )
    if left > 0:
        return f"The cluster survives the failure of {left} {'voter' if left == 1 else 'voters'}."
    if left == 0:
        return "If another voter fails, the cluster stops."
    stores_nothing = status.evidence.stalled or status.evidence.not_storing
    if stores_nothing and len(_reached(status)) >= status.evidence.quorum:
        return "A majority answers, so it stays the leader, and running services are not stopped."
    return "It does not reach a majority, so it accepts no changes and will step down."


def _restore_quorum(status: Status) -> str:
    if separated := [peer.id for peer in status.evidence.peers if peer.parted]:
        return (
            f"nefia cluster recover has separated {status.node_id} from {_listed(separated)}, so "
            "do not run it again. On a node that the recovery left out, stop the daemon, empty the "
            "data directory, start the daemon, and add the node on the leader. On a surviving "
            "node, run the nefia cluster recover --follow command that the recovery printed."
        )
    if refusal := next(status.find(RenewalRefused), None):
        return refusal.plain_remedy()
    if any([*status.find(kind)] for kind in (CertificateExpired, CaExpired, MembersExpired)):
        is_stuck = any(status.find(RenewByHand))
        return "Expired certificates keep the nodes apart, and no data is lost. " + (
            "If the clocks are right, follow the steps below."
            if is_stuck
            else "Start all daemons: the member with the CA key then renews the others."
        )
    first = "Start the daemons that are down, or fix the network between the nodes."
    if _hears_nothing(status):
        first = (
            f"Check the network and the firewall of {status.node_id}, and then whether the other "
            "machines are on."
        )
    return (
        f"{first} The cluster then recovers by itself. If the nodes have new addresses, correct "
        "advertise_addr and peers on each node, and restart it. If a majority is permanently lost, "
        "see nefia cluster recover."
    )


def _hears_nothing(status: Status) -> bool:
    """No other machine answers at all, not even with a refusal. So the fault may well be here."""
    voters = [each for each in status.evidence.peers if each.id in status.evidence.voters]
    return not any(it.connected or it.said_goodbye or NOTHING_LISTENS in it.error for it in voters)


def _votes(status: Status) -> Iterator[str]:
    election = status.evidence.election
    if election is None:
        return
    granted = election.granted
    refused = election.refused
    silent = election.silent
    yield (
        f"It has {len(granted)} of the {status.evidence.quorum} {election.kind}s that it "
        f"needs (granted: {_listed(granted)}; refused: {_listed(refused)}; no answer: "
        f"{_listed(silent)})."
    )
    if refused:
        yield (
            "A voter refuses if it still hears a leader, has voted for another node in this term, "
            f"or has entries that {status.node_id} lacks. Run nefia why on "
            f"{_listed(refused)}."
        )


# Why a node cannot lead.


def _obstacles(status: Status) -> Sentences:
    """Yield the reasons why this node should not, or could not, win an election."""
    evidence = status.evidence
    node = status.node_id
    voters = evidence.voters
    # A node whose corrupt log has lost the list of members does not know whether it votes.
    if status.state == "Learner" and (voters or not evidence.healing):
        yield _fault(
            NotAVoter, f"{node} is a learner: it receives the log, but cannot vote or lead yet."
        )
    if not evidence.may_lead:
        yield f"{node} is a witness (may_lead: false): it votes, but never runs the services."
    elif evidence.fitness.fitness == "drained":
        yield f"{node} is drained: it runs no services until you run nefia cluster resume {node}."
    elif evidence.fitness.unfit_because:
        yield _ineligibility(status)
    yield from _corrupt_log(status)
    yield from _repair_progress(status)
    if hung := found.hung_disk(status):
        yield _fault(type(hung), f"{_capitalized(str(hung))} It can neither vote nor lead.")
    if node in evidence.not_storing:
        yield f"{node} stores no new entries, so it could not be elected."
    behind = status.commit_index - status.applied_index
    if behind > LAG_ENTRIES and not _lacks_snapshot(status):
        yield f"{node} is lagging: it has {behind} committed entries left to apply."
    reached = _reached(status)
    if len(reached) < evidence.quorum:
        yield (
            f"{node} reaches only {len(reached)} of {len(voters)} voters ({_listed(reached)}), and "
            f"an election needs {evidence.quorum}."
        )


def _ineligibility(status: Status) -> Sentence | str:
    clause = _not_eligible(status)
    return _fault(NodeUnfit, clause) if status.evidence.fitness.is_fault else _sentence(clause)


def _not_eligible(status: Status) -> str:
    fitness = status.evidence.fitness
    # A suspect node can run the services, but has failed recently.
    verdict = (
        "is not preferred as leader" if fitness.fitness == "suspect" else "is not eligible to lead"
    )
    said = f"{status.node_id} {verdict}: {fitness.unfit_because}"
    if not fitness.is_because(GaveUpOnService):
        return said
    if status.is_leader:
        return f"{said}; this clears by itself once the service has run here for a while"
    return (
        f"{said}; once that is fixed, nefia cluster transfer-leader --to {status.node_id} "
        "or a change of its configuration clears this, as does a long run of the service"
    )


# Corrupt logs and snapshots.


def _corrupt_log(status: Status) -> Sentences:
    """Yield what this node's log has lost, and which nodes can restore it."""
    evidence = status.evidence
    node = status.node_id
    lost = evidence.healing
    if lost is None or (lost.first == 1 and _lacks_snapshot(status)):
        return
    others = [voter for voter in evidence.voters if voter != node]
    silent = [peer.id for peer in found.silent_voters(status)]
    if lost.last is None:
        yield _fault(
            LogInRepair,
            f"The log of {node} is corrupt, and it has lost the record of its votes and "
            "acknowledgements. It does not count toward a majority until the other voters have "
            "committed a new entry and it has stored that entry.",
        )
        is_irreparable = len(others) < evidence.quorum
    else:
        yield _fault(
            LogInRepair,
            f"The log of {node} is corrupt: entries {lost.first} to {lost.last} are lost. It "
            "votes, and can lead once it has fetched them from another node.",
        )
        is_irreparable = not others
    if not evidence.voters:
        yield "The list of members is lost too. The leader will send it without your help."
    elif is_irreparable:
        yield _step(
            "Too few other nodes exist to repair it, so stop the daemons, delete nothing, and see "
            "what is lost with nefia cluster recover --plan. If you accept that, run it without "
            "--plan. If nothing is left, run nefia restore with a backup."
        )
    elif silent and status.leader_id is None:
        yield f"The repair may have to wait until {_listed(silent)} can be reached."


def _lacks_snapshot(status: Status) -> bool:
    return status.evidence.repair is not None and status.evidence.repair.lacks_snapshot


def _repair_progress(status: Status) -> Sentences:
    """Yield what this node needs, what each member has, and what to do if none can help."""
    node = status.node_id
    repair = status.evidence.repair
    if repair is None:
        return
    wanted = repair.wanted_index or 0
    members = repair.members
    if repair.lacks_snapshot:
        last = status.last_index
        kept = f"Its log is kept, with entries {wanted + 1} to {last}. " if last > wanted else ""
        yield (
            f"{node} has no intact snapshot of entries 1 to {wanted}. {kept}It votes, and can lead "
            f"once a member has sent it a snapshot that reaches entry {wanted}."
        )
    elif not members:
        return
    yield from (_member_data(member) for member in members)
    if status.leader_id is not None or any(member.sending for member in members):
        return
    if len(members) < len(set(status.evidence.voters) - {node}):
        return  # Not all members have been asked yet.
    reach = max([member.state_index or 0 for member in members], default=0)
    if repair.lacks_snapshot and reach < wanted:
        yield f"No member that answers has entries {reach + 1} to {wanted}, or a snapshot of them."
    yield _step(_stalled_repair(status))


def _stalled_repair(status: Status) -> str:
    if down := [peer.id for peer in status.evidence.peers if not peer.connected]:
        return (
            f"Start {_listed(down)}, and delete nothing. If that is impossible or brings no "
            "leader, stop the daemons and run nefia cluster recover."
        )
    return (
        "All members are running, so wait a minute for a leader. If none comes and no snapshot is "
        "being sent, restart the daemons. If that fails too, only nefia cluster recover helps: "
        "delete nothing, stop the daemons, and run it."
    )


def _member_data(member: SnapshotOffer) -> str:
    name = member.id
    if member.sending:
        return f"{name} is sending a snapshot."
    if member.problem:
        return _sentence(f"{name} sends no snapshot: {member.problem}")
    reach = member.state_index or 0
    first = member.first_index or 0
    last = member.last_index or 0
    if reach >= last:
        return f"{name} has everything up to entry {reach}." if reach else f"{name} has nothing."
    snapshot = f"only a snapshot of entry {reach}" if reach else "no intact snapshot"
    entries = f"entries {first} to {last}" if first <= last else "no entries"
    return f"{name} has {snapshot}, and {entries}."


# Voters that do not answer.


def _unreachable_voters(status: Status) -> Sentences:
    for fault in map(found.unreachable, found.silent_voters(status)):
        yield _fault(type(fault), str(fault))


def _reached(status: Status) -> list[str]:
    evidence = status.evidence
    silent = {peer.id for peer in found.silent_voters(status)}
    known = {peer.id for peer in evidence.peers} | {status.node_id}
    return [voter for voter in evidence.voters if voter in known - silent]


# Formatting.


def _listed(ids: Sequence[str]) -> str:
    return ", ".join(ids) or "none"


def _sentence(clause: str) -> str:
    return clause if clause.endswith((".", "?", "!")) else f"{clause}."


def _fault(kind: type[Fault], clause: str) -> Sentence:
    """State a fault in other words than its own."""
    return Sentence(_sentence(clause), "fault", kind.code())


def _stated(fault: Coded) -> Sentence:
    fact = fact_of(fault)
    text = _sentence(fact) if fact.startswith(f"{fault.data.get('node')} ") else _capitalized(fact)
    return Sentence(text, "fault", fault.code)


def _step(text: str) -> Sentence:
    return Sentence(text, STEP)


def _capitalized(clause: str) -> str:
    """Make a sentence of a clause that begins with a word, rather than with a node's id."""
    return _sentence(capitalized(clause))
