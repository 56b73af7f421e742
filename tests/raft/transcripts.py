"""Runs the transcripts in fixtures/transcripts: commands for a cluster, and their output.

They follow the style of etcd-io/raft's datadriven tests, and the README beside them defines the
language. `python -m tests.raft.transcripts --rewrite`, run from the project's root, regenerates all
output. Check the resulting diff against the Raft paper.
"""

import math
import sys
from collections.abc import Callable, Iterable, Iterator

from attrs import evolve, frozen

from nefia.base.errors import NefiaError
from nefia.raft.configuration import Configuration
from nefia.raft.entries import SnapshotMeta
from nefia.raft.messages import Message
from tests import ROOT
from tests.raft.raft_cluster import member
from tests.raft.transcript_cluster import (
    TranscriptCluster,
    show_members,
    show_message,
    show_status,
)

DIRECTORY = ROOT / "fixtures" / "transcripts"
SEPARATOR = "----"
SILENCE = "ok"
"""The output of commands that had no visible effect."""

ANYONE = "*"


class TranscriptError(Exception):
    """A transcript has a syntax error. The message names the line."""


@frozen
class Block:
    """A group of commands and their recorded output.

    `preface` holds the comments and blank lines before `commands`, verbatim. Such lines may also
    occur between commands. `line` counts from 1.
    """

    line: int
    preface: tuple[str, ...]
    commands: tuple[str, ...]
    output: tuple[str, ...]


# The file.


def parse(text: str) -> tuple[list[Block], tuple[str, ...]]:
    """Return the blocks and the comments after the last one. Raises TranscriptError."""
    blocks: list[Block] = []
    preface: list[str] = []
    numbered = iter(enumerate(text.splitlines(), 1))
    for number, line in numbered:
        if _is_prose(line):
            preface.append(line)
            continue
        commands = [line, *_until(numbered, SEPARATOR, number)]
        output = _until(numbered, "", None)
        blocks.append(Block(number, tuple(preface), tuple(commands), tuple(output)))
        preface = [""]  # the blank line that ended the output
    return blocks, tuple(preface)


def _is_prose(line: str) -> bool:
    return not line.strip() or line.startswith("#")


def _until(lines: Iterator[tuple[int, str]], end: str, begun: int | None) -> list[str]:
    """Return the lines before `end`. If `begun` is given, `end` must occur in the file."""
    found: list[str] = []
    for _, line in lines:
        if line == end:
            return found
        found.append(line)
    if begun is not None:
        raise TranscriptError(f"line {begun}: no {end} after the command")
    return found


def render(blocks: Iterable[Block], rest: Iterable[str]) -> str:
    lines: list[str] = []
    for block in blocks:
        lines += [*block.preface, *block.commands, SEPARATOR, *block.output]
    return "\n".join([*lines, *rest]).rstrip("\n") + "\n"


def run(text: str) -> str:
    """Run a transcript and return it with the current output. Raises TranscriptError."""
    blocks, rest = parse(text)
    cluster = TranscriptCluster()
    replayed = []
    for block in blocks:
        cluster.lines = []
        for number, command in enumerate(block.commands, block.line):
            if _is_prose(command):
                continue
            try:
                _execute(cluster, command.split())
            except NefiaError as error:
                cluster.say(f"refused: {error.code}: {error}")
            except (KeyError, ValueError, TypeError) as error:
                raise TranscriptError(f"line {number}: {command}: {error!r}") from error
        replayed.append(evolve(block, output=tuple(cluster.lines or [SILENCE])))
    return render(replayed, rest)


def _execute(cluster: TranscriptCluster, words: list[str]) -> None:
    name, *arguments = words
    cluster.indent = ""
    cluster.shows_sends = cluster.shows_writes = True
    cluster.shows_arrivals = cluster.shows_times = False
    COMMANDS[name](cluster, *arguments)


# The commands. Each takes the words of its line, and the cluster prints the effects.


def _cluster(cluster: TranscriptCluster, *words: str) -> None:
    """`a b c +d`: start voters and learners (+), all with the first configuration."""
    cluster.configuration = Configuration(
        [member(word.lstrip("+"), voter=not word.startswith("+")) for word in words]
    )
    for node_id in sorted(cluster.configuration.ids):
        cluster.add_log(node_id, ["1"])


def _log(cluster: TranscriptCluster, node_id: str, *words: str) -> None:
    """`a 1 1 4 term=5 vote=b`: replace the node by one that starts with this log."""
    facts = dict(word.split("=") for word in words if "=" in word)
    terms = [word for word in words if "=" not in word]
    cluster.add_log(node_id, terms, int(facts.get("term", 0)), facts.get("vote"))


def _fresh(cluster: TranscriptCluster, node_id: str) -> None:
    cluster.add_log(node_id, [])


def _crash(cluster: TranscriptCluster, *node_ids: str) -> None:
    for node_id in node_ids:
        cluster.crash(node_id)


def _restart(cluster: TranscriptCluster, *node_ids: str) -> None:
    for node_id in node_ids:
        cluster.start(node_id)


def _tick(cluster: TranscriptCluster, node_id: str, seconds: str = "0") -> None:
    cluster.now += float(seconds)
    cluster.wake(node_id)


def _campaign(cluster: TranscriptCluster, node_id: str) -> None:
    """Advance the time until this node's timer expires, without ticking the others."""
    cluster[node_id].lapse = None  # It is to campaign, and not to resume its term.
    due = cluster[node_id].deadline
    cluster.say(f"after {max(0.0, due - cluster.now):.3f} s")
    cluster.now = max(cluster.now, due)
    cluster.wake(node_id)


def _elect(cluster: TranscriptCluster, node_id: str) -> None:
    """Run an election and show only its outcome."""
    cluster.shows_sends = cluster.shows_writes = False
    _campaign(cluster, node_id)
    cluster.deliver()


def _due(cluster: TranscriptCluster, *node_ids: str) -> None:
    for node_id in node_ids:
        left = cluster[node_id].deadline - cluster.now
        cluster.say(f"{node_id} in {left:.3f} s" if left < math.inf else f"{node_id} never")


def _wait(cluster: TranscriptCluster, seconds: str) -> None:
    cluster.now += float(seconds)


def _run(cluster: TranscriptCluster, seconds: str) -> None:
    cluster.shows_sends = cluster.shows_writes = False
    cluster.shows_times = True
    cluster.pass_time(float(seconds))


def _stabilize(cluster: TranscriptCluster) -> None:
    cluster.shows_sends, cluster.shows_arrivals = False, True
    cluster.deliver()


def _selected(cluster: TranscriptCluster, route: str, *which: str) -> list[Message]:
    """Return the messages in flight on `a->b`, where either side may be `*`.

    They can be narrowed to `first`, `last`, a position such as `3`, or a message type.
    """
    sender, recipient = route.split("->")
    found = [
        message
        for message in cluster.queue
        if sender in (ANYONE, message.sender) and recipient in (ANYONE, message.recipient)
    ]
    for word in which:
        match word:
            case "all":
                pass
            case "first":
                found = found[:1]
            case "last":
                found = found[-1:]
            case number if number.isdigit():
                found = found[int(number) - 1 : int(number)]
            case kind:
                found = [message for message in found if type(message).__name__ == kind]
    if not found:
        raise ValueError(f"no such message under way on {route}")
    return found


def _deliver(cluster: TranscriptCluster, route: str, *which: str) -> None:
    for message in _selected(cluster, route, *which):
        cluster.indent = ""
        cluster.say(f"> {show_message(message)}")
        cluster.indent = "  "
        cluster.arrive(message)


def _drop(cluster: TranscriptCluster, route: str = "*->*", *which: str) -> None:
    for message in _selected(cluster, route, *which):
        cluster.say(f"x {show_message(message)}")
        cluster.queue.remove(message)


def _repeat(cluster: TranscriptCluster, route: str, *which: str) -> None:
    """Duplicate messages. The copies go to the end of the queue."""
    for message in _selected(cluster, route, *which):
        cluster.say(f"+ {show_message(message)}")
        cluster.queue.append(message)


def _cut(cluster: TranscriptCluster, *routes: str) -> None:
    """`a->b` blocks one direction. `a` isolates the node in both directions."""
    for route in routes:
        if "->" in route:
            sender, recipient = route.split("->")
            cluster.dropped.add((sender, recipient))
        else:
            cluster.cut([route], cluster.disks.keys() - {route})


def _heal(cluster: TranscriptCluster) -> None:
    cluster.dropped.clear()


def _disk(cluster: TranscriptCluster, node_id: str, speed: str) -> None:
    {"slow": cluster.slow_disks.add, "fast": cluster.slow_disks.discard}[speed](node_id)


def _fail(cluster: TranscriptCluster, node_id: str) -> None:
    cluster[node_id].write_failed(cluster.now)
    cluster.perform(node_id)


def _propose(cluster: TranscriptCluster, node_id: str, *commands: str) -> None:
    cluster[node_id].propose(cluster.now, [command.encode() for command in commands])
    cluster.perform(node_id)


def _change(cluster: TranscriptCluster, node_id: str, what: str, whom: str) -> None:
    raft = cluster[node_id]
    old = raft.log.configuration
    new = {
        "add-learner": old.with_member(member(whom, voter=False)),
        "add-promoted": old.with_member(member(whom, voter=False, promote=True)),
        "add-voter": old.with_member(member(whom, voter=True)),
        "remove": old.without(whom),
    }[what]
    raft.change(cluster.now, new)
    cluster.perform(node_id)


def _transfer(cluster: TranscriptCluster, node_id: str, target: str) -> None:
    cluster[node_id].transfer(cluster.now, target)
    cluster.perform(node_id)


def _read(cluster: TranscriptCluster, node_id: str, token: str) -> None:
    cluster[node_id].read(cluster.now, int(token))
    cluster.perform(node_id)


def _compact(cluster: TranscriptCluster, node_id: str, through: str) -> None:
    """Tell the node that a durable snapshot covers its log up to `through`."""
    cluster[node_id].compact(cluster.now, int(through))
    cluster.perform(node_id)


def _bring(cluster: TranscriptCluster, route: str, outcome: str = "whole") -> None:
    """End the transfer of the sender's newest snapshot, either `whole` or as a failure."""
    sender, recipient = route.split("->")
    raft = cluster[sender]
    snapshot: SnapshotMeta | None = {"whole": raft.log.base, "not": None}[outcome]
    raft.snapshot_sent(cluster.now, recipient, snapshot)
    cluster.perform(sender)


def _about_peer(name: str) -> Callable[..., None]:
    def command(cluster: TranscriptCluster, node_id: str, peer: str) -> None:
        getattr(cluster[node_id], name)(cluster.now, peer)
        cluster.perform(node_id)

    return command


def _peers_tried(cluster: TranscriptCluster, node_id: str) -> None:
    cluster[node_id].peers_tried(cluster.now)
    cluster.perform(node_id)


def _status(cluster: TranscriptCluster, *node_ids: str) -> None:
    for node_id in node_ids or sorted(cluster.disks):
        raft = cluster.nodes.get(node_id)
        cluster.say(f"{node_id} {show_status(raft, cluster.now) if raft else 'is down'}")


def _members(cluster: TranscriptCluster, *node_ids: str) -> None:
    for node_id in node_ids:
        log = cluster[node_id].log
        index, configuration = log.configuration_index, log.configuration
        cluster.say(f"{node_id} follows configuration {index} {show_members(configuration)}")


COMMANDS: dict[str, Callable[..., None]] = {
    "bring": _bring,
    "campaign": _campaign,
    "change": _change,
    "cluster": _cluster,
    "compact": _compact,
    "connected": _about_peer("connected"),
    "crash": _crash,
    "cut": _cut,
    "deliver": _deliver,
    "disk": _disk,
    "drop": _drop,
    "due": _due,
    "elect": _elect,
    "fail": _fail,
    "fresh": _fresh,
    "heal": _heal,
    "log": _log,
    "members": _members,
    "peer-lost": _about_peer("peer_lost"),
    "peers-tried": _peers_tried,
    "persist": TranscriptCluster.finish_write,
    "propose": _propose,
    "read": _read,
    "repeat": _repeat,
    "restart": _restart,
    "run": _run,
    "stabilize": _stabilize,
    "status": _status,
    "tick": _tick,
    "transfer": _transfer,
    "unreachable": _about_peer("unreachable"),
    "wait": _wait,
}


def main(arguments: list[str]) -> int:
    if arguments != ["--rewrite"]:
        print("usage: python -m tests.raft.transcripts --rewrite", file=sys.stderr)
        return 2
    for path in sorted(DIRECTORY.glob("*.txt")):
        old = path.read_text(encoding="utf-8")
        new = run(old)
        if new != old:
            path.write_text(new, encoding="utf-8")
            print(f"rewritten: {path.name}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
