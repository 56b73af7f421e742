"""Why there is a leader or none, and whether all is well, in plain words: status in, text out.

All of it rests on what one node knows by itself (`status`, with its `evidence`), so that it can be
asked when nothing else works. Pure, and imports nothing heavy: the command line explains with it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from nefia.base.text import format_duration

Status = Mapping[str, Any]

LAG_ENTRIES = 1000
"""Committed and not yet applied here: more is worth a word."""


def explain(status: Status) -> list[str]:
    """Sentences, the conclusion first, what to do last; none for a daemon of an earlier version."""
    if "evidence" not in status:
        return []
    sentences = [*_story(status)]
    if status.get("warning"):
        sentences.append(f"Warning: {status['warning']}.")
    return sentences


def _story(status: Status) -> Iterator[str]:
    match status["state"]:
        case "Uninitialized":
            return _uninitialized(status)
        case "Removed":
            return _removed(status)
        case "Leader":
            return _leading(status)
    return _leaderless(status) if status["leader_id"] is None else _following(status)


def degradations(status: Status) -> list[str]:
    """What a monitor should know of, a clause each; empty if all is well.

    These count: no known leader; this node being no voter; a voter that does not answer (as the
    leader hears it, and elsewhere by connections); a damaged log that has not healed yet; a hung
    disk; a warning; on the leader, a service that does not run.
    """
    if "evidence" not in status:  # a daemon of an earlier version
        return [] if status["healthy"] else ["no leader is known, or not all voters answer"]
    found = []
    node, state = status["node_id"], status["state"]
    if state in ("Uninitialized", "Removed", "Learner"):
        found.append(f"{node} is no voter: its state is {state}")
    elif status["leader_id"] is None:
        found.append("no leader is known")
    found += [f"{_who(peer)} {_silence(peer)}" for peer in _silent_voters(status)]
    found += [f"{healing} heals from a damage of its log" for healing in _who_heal(status)]
    if not status["healthy"] and not found:
        found.append("not all voters answer")
    if _disk_hangs(status):
        found.append(_disk(status))
    if _fitness(status)["fitness"] == "unfit":
        found.append(f"{node} could not run the services now: {_fitness(status)['unfit_because']}")
    if status.get("warning"):
        found.append(str(status["warning"]))
    return found + services_down(status)


# Each state's story.


def _uninitialized(status: Status) -> Iterator[str]:
    yield f"{status['node_id']} belongs to no cluster yet, so it neither votes nor leads."
    yield _sentence(
        status.get("hint")
        or "to join one, have this node added on its leader with nefia cluster add-peer"
    )


def _removed(status: Status) -> Iterator[str]:
    node = status["node_id"]
    yield f"{node} was removed from the cluster, so it does not vote and never leads."
    if status.get("locked_out"):
        yield "Its key was locked out with it and stays so."
        yield (
            f"Stop its daemon. To come back it needs a new key: nefia cluster invite {node} on a "
            f"member, or nefia cert issue --node {node} --replace and then add-peer."
        )
        return
    yield f"Stop its daemon, or add it again on the leader: nefia cluster add-peer --id {node} ..."


def _leading(status: Status) -> Iterator[str]:
    evidence = status["evidence"]
    left_ms = evidence["lease_left_ms"]
    lease = "may not act now, since its lease has run out"
    if left_ms is not None and left_ms > 0:
        lease = f"may act, since its lease holds for another {_duration(left_ms)}"
    yield f"{status['node_id']} leads in term {status['term']} and {lease}."
    if not evidence["may_lead"]:
        yield "It is a witness (may_lead: false): it runs no services, and hands over once it can."
    yield from _disk_sentence(status, "it will hand leadership over")
    yield from _voters_that_are_silent(status)
    yield from (f"{node} heals from a damage of its log." for node in _who_heal(status))
    if evidence["may_lead"] and _fitness(status)["unfit_because"]:
        yield (
            f"It makes way for a node that can serve, once there is one: "
            f"{_fitness(status)['unfit_because']}."
        )
    yield from (_sentence(each) for each in services_down(status))
    yield from _tolerance(status)


def _following(status: Status) -> Iterator[str]:
    heard = status.get("last_contact_ms")
    ago = f", and was heard {_duration(heard)} ago" if heard is not None else ""
    leader, addr = status["leader_id"], status["leader_addr"]
    yield f"{leader} at {addr} leads in term {status['term']}{ago}."
    obstacles = [*_obstacles(status)]
    if obstacles:
        yield f"{status['node_id']} could not take over now:"
        yield from obstacles
    else:
        reached, voters = _reached(status), status["evidence"]["voters"]
        yield (
            f"{status['node_id']} could take over: it votes, its disk works, and it is in contact "
            f"with {len(reached)} of {len(voters)} voters, itself included."
        )
        yield from _voters_that_are_silent(status)


def _leaderless(status: Status) -> Iterator[str]:
    heard = status.get("last_contact_ms")
    since = (
        f"; the last was heard {_duration(heard)} ago"
        if heard is not None
        else "; none was heard since it started"
    )
    yield f"{status['node_id']} knows no leader in term {status['term']}{since}."
    obstacles = [*_obstacles(status)]
    yield from obstacles
    yield from _votes(status)
    evidence = status["evidence"]
    if len(_reached(status)) < evidence["quorum"]:
        if parted := [peer["id"] for peer in evidence["peers"] if peer.get("parted")]:
            yield (
                f"nefia cluster recover has parted {status['node_id']} from {_listed(parted)}, so "
                "do not run it again. Whoever it left out is stopped, emptied, started, and added "
                "on the leader; whoever it kept runs nefia cluster recover --follow with what it "
                "has printed."
            )
            return
        yield (
            "Start the daemons that are down or mend the network between the nodes: the cluster "
            "goes on by itself then. If a majority is lost for good, see nefia cluster recover."
        )
        return
    yield from _voters_that_are_silent(status)
    if waiting := _repair(status).get("waiting"):
        yield (
            f"{_listed(waiting)} cannot lead, and may be unable to vote, until corrupt data there "
            "are repaired."
        )
        if not _repair(status)["wanted_index"]:
            yield _way_out(status)
    elif not obstacles and evidence["election"] is None:
        timeout = _duration(evidence["heartbeat_timeout_ms"])
        yield f"A majority is in contact, so an election is due within about {timeout}."


# What stands in the way, and who.


def _obstacles(status: Status) -> Iterator[str]:
    """Why this node could not win an election."""
    evidence = status["evidence"]
    node, voters = status["node_id"], evidence["voters"]
    if node not in voters and (voters or not evidence["healing"]):  # else it no longer knows
        yield f"{node} is a learner: it stores the log, but does not vote and cannot lead yet."
    if not evidence["may_lead"]:
        yield (
            f"{node} is a witness (may_lead: false): it leads only while nobody else can, to hand "
            "over at once."
        )
    elif _fitness(status)["fitness"] == "drained":
        yield f"{node} is drained: it runs no services until nefia cluster resume {node}."
    elif because := _fitness(status)["unfit_because"]:
        yield f"{node} leads only while no other node can serve: {because}."
    yield from _damage(status)
    yield from _repair_progress(status)
    yield from _disk_sentence(status, "it can neither vote nor lead")
    behind = status["commit_index"] - status["applied_index"]
    if behind > LAG_ENTRIES and not _lacks_snapshot(status):
        yield f"{node} has still to apply {behind} committed entries."
    reached = _reached(status)
    if len(reached) < evidence["quorum"]:
        yield (
            f"{node} is in contact with {len(reached)} of {len(voters)} voters "
            f"({_listed(reached)}), and {evidence['quorum']} are needed."
        )
        yield from _voters_that_are_silent(status)


def _who_heal(status: Status) -> list[str]:
    evidence = status["evidence"]
    return [*([status["node_id"]] if evidence["healing"] else []), *evidence["healing_members"]]


def _damage(status: Status) -> Iterator[str]:
    """What this node's log has lost, and who can bring it back."""
    evidence = status["evidence"]
    node, healing = status["node_id"], evidence["healing"]
    if healing is None or (healing["first"] == 1 and _lacks_snapshot(status)):
        return
    others = [voter for voter in evidence["voters"] if voter != node]
    silent = [peer["id"] for peer in _silent_voters(status)]
    if healing["last"] is None:
        yield (
            f"The log of {node} was damaged, so that it no longer knows what it has voted and "
            "acknowledged: it counts for nothing until a majority without it has decided something "
            "new, and it has stored that entry."
        )
        beyond_healing = len(others) < evidence["quorum"]
    else:
        yield (
            f"{node} has lost entries {healing['first']} to {healing['last']} of its log to a "
            "damage: it votes, and can lead once another node has given them back."
        )
        beyond_healing = not others
    if not evidence["voters"]:
        yield "The log has lost who the members are, too: their leader tells it by itself."
    elif beyond_healing:
        yield (
            "No other nodes can make up for that. Put the data directory back if you have it as it "
            "was; else nefia cluster recover goes on with what is left."
        )
    elif silent and status["leader_id"] is None:
        yield f"For that {_listed(silent)} may have to come back."


def _repair(status: Status) -> Mapping[str, Any]:
    """The evidence of `node.snapshot.repair`; empty while no node waits for a repair."""
    repair: Mapping[str, Any] = status["evidence"].get("repair", {})
    return repair


def _lacks_snapshot(status: Status) -> bool:
    return bool(_repair(status).get("lacks_snapshot"))


def _repair_progress(status: Status) -> Iterator[str]:
    """What this node asks the members for, what each of them has, and what to do if none helps."""
    node, repair = status["node_id"], _repair(status)
    wanted, members = repair.get("wanted_index") or 0, repair.get("members", [])
    if repair.get("lacks_snapshot"):
        last = status["last_index"]
        kept = f"Its log is kept, with entries {wanted + 1} to {last}. " if last > wanted else ""
        yield (
            f"{node} has no sound snapshot of entries 1 to {wanted}. {kept}It votes, and can lead "
            f"once a member has sent it a snapshot that reaches entry {wanted}."
        )
    elif not members:
        return
    yield from (_holdings(member) for member in members)
    if status["leader_id"] is not None or any(member.get("sending") for member in members):
        return
    if len(members) < len(set(status["evidence"]["voters"]) - {node}):
        return  # Not all have been asked yet.
    reach = max([member.get("state_index", 0) for member in members], default=0)
    if repair["lacks_snapshot"] and reach < wanted:
        yield f"No member that answers has entries {reach + 1} to {wanted}, or a snapshot of them."
    yield _way_out(status)


def _way_out(status: Status) -> str:
    """What to do about a repair that makes no progress."""
    if down := [peer["id"] for peer in status["evidence"]["peers"] if not peer["connected"]]:
        return (
            f"Start {_listed(down)}, and delete nothing. If that is impossible or brings no "
            "leader, stop the daemons and run nefia cluster recover."
        )
    return (
        "All members are running. If no leader comes within a minute and no snapshot is being "
        "sent, only nefia cluster recover helps: delete nothing, stop the daemons, and run it."
    )


def _holdings(member: Mapping[str, Any]) -> str:
    name = member["id"]
    if member.get("sending"):
        return f"{name} is sending a snapshot."
    if member["problem"]:
        return _sentence(f"{name} sends no snapshot: {member['problem']}")
    reach, first, last = member["state_index"], member["first_index"], member["last_index"]
    if reach >= last:
        return f"{name} has everything up to entry {reach}." if reach else f"{name} has nothing."
    snapshot = f"only a snapshot of entry {reach}" if reach else "no sound snapshot"
    return f"{name} has {snapshot}, and " + (
        f"entries {first} to {last}." if first <= last else "no entries."
    )


def _votes(status: Status) -> Iterator[str]:
    election = status["evidence"]["election"]
    if election is None:
        return
    granted, refused, silent = election["granted"], election["refused"], election["silent"]
    needed = status["evidence"]["quorum"]
    yield (
        f"It asks for {election['kind']}s: {len(granted)} granted ({_listed(granted)}) of {needed} "
        f"needed, {len(refused)} refused ({_listed(refused)}), {len(silent)} missing "
        f"({_listed(silent)})."
    )
    if refused:
        yield (
            f"{_listed(refused)} refused: whoever does still hears a leader, has voted for another "
            f"in this term, or has entries that {status['node_id']} lacks. See nefia cluster why "
            "there."
        )


def _voters_that_are_silent(status: Status) -> Iterator[str]:
    yield from (f"{_who(peer)} {_silence(peer)}." for peer in _silent_voters(status))


def _silent_voters(status: Status) -> list[Mapping[str, Any]]:
    """The leader goes by answers, another node by connections."""
    evidence = status["evidence"]
    limit_ms = evidence["heartbeat_timeout_ms"]
    silent = []
    for peer in evidence["peers"]:
        heard_ms = peer["heard_ms"]
        if status["state"] == "Leader":
            answers = heard_ms is not None and heard_ms < limit_ms
        else:
            answers = peer["connected"]
        if peer["id"] in evidence["voters"] and not answers:
            silent.append(peer)
    return silent


def _silence(peer: Mapping[str, Any]) -> str:
    if peer["connected"]:
        heard_ms = peer["heard_ms"]
        since = "yet" if heard_ms is None else f"for {_duration(heard_ms)}"
        return f"is connected, but has not answered {since}"
    error = peer["error"].removeprefix(f"{peer['address']}: ")
    why = "it said that it stops" if peer["said_goodbye"] else error
    because = f" ({why})" if why else ""
    return f"has been out of reach for {_duration(peer['since_ms'])}{because}"


def _reached(status: Status) -> list[str]:
    evidence = status["evidence"]
    silent = {peer["id"] for peer in _silent_voters(status)}
    known = {peer["id"] for peer in evidence["peers"]} | {status["node_id"]}
    return [voter for voter in evidence["voters"] if voter in known - silent]


def _disk_hangs(status: Status) -> bool:
    evidence = status["evidence"]
    out_ms = evidence["write_out_ms"]
    return out_ms is not None and out_ms >= evidence["heartbeat_timeout_ms"]


def _disk(status: Status) -> str:
    out = _duration(status["evidence"]["write_out_ms"])
    return f"the disk of {status['node_id']} hangs: a write has been out for {out}"


def _disk_sentence(status: Status, consequence: str) -> Iterator[str]:
    if _disk_hangs(status):
        yield _sentence(f"{_disk(status)}, so that {consequence}")


def _fitness(status: Status) -> Mapping[str, Any]:
    """Of this node."""
    fitness: Mapping[str, Any] = status["evidence"]["fitness"]
    return fitness


def services_down(status: Status) -> list[str]:
    """Those that should run and do not. Nobody but the leader runs any."""
    if status["state"] != "Leader":
        return []
    return [
        _condition(service)
        for service in status["services"]
        if service["wanted"] and service["state"] != "running"
    ]


def services_failing(listed: Mapping[str, Any]) -> list[str]:
    """Those of a leader's `service_list` that it tries to run and cannot; none that only moves.

    The error of one that stops, or is stopped, may be long past.
    """
    return [
        f"on {listed['node_id']}, {_condition(service)}"
        for service in listed["services"]
        if service["wanted"] and service["error"] and service["state"] in ("waiting", "starting")
    ]


def _condition(service: Mapping[str, Any]) -> str:
    because = f" ({service['error']})" if service.get("error") else ""
    return f"the service {service['name']} is {service['state']}{because}"


def _tolerance(status: Status) -> Iterator[str]:
    left = status["failure_tolerance"]
    if len(status["evidence"]["voters"]) == 1:
        yield "It is the only voter, so nobody takes over when it fails."
    elif left > 0:
        yield f"{left} more {'voter' if left == 1 else 'voters'} may fail."
    elif left == 0:
        yield "The next failure of a voter stops the cluster."
    else:
        yield "No majority answers: nothing can change, and it steps down."


# Words.


def _who(peer: Mapping[str, Any]) -> str:
    return f"{peer['id']} ({peer['address']})"


def _listed(ids: Sequence[str]) -> str:
    return ", ".join(ids) or "nobody"


def _duration(ms: float) -> str:
    """To the second where it is long, so that it can be read at a glance."""
    seconds = max(0.0, ms / 1000)
    return format_duration(round(seconds) if seconds >= 10 else round(seconds, 2))


def _sentence(clause: str) -> str:
    """A name such as node-1 stays as it is."""
    begins_with_a_word = clause.split(maxsplit=1)[0].isalpha()
    text = clause[:1].upper() + clause[1:] if begins_with_a_word else clause
    return text if text.endswith(".") else f"{text}."
