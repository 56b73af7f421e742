"""A table of attempts to join with different tokens, and their results, on real processes."""

import json
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from attrs import frozen

from nefia.provisioning.invitations import FILE_NAME
from nefia.tls.invitation import SECRET_BYTES, Token
from tests.end_to_end.joining import BareDaemon, votes
from tests.lab.cluster import Cluster
from tests.processes import free_ports
from tests.waiting import until

pytestmark = pytest.mark.realtime

IN = "This machine is node-2"


@frozen
class Attempt:
    who: str
    outcome: str


EXPECTED = (
    Attempt("nobody is invited", "nothing listens there"),
    Attempt("a guessed token", "this token is not valid here"),
    Attempt(
        "the token of another cluster", "not a member of the cluster that issued the invitation"
    ),
    Attempt("a token whose hour is over", "it has expired"),
    Attempt("a thief of a token, who is quick", IN),
    Attempt("the right machine behind the thief", "used already, by another machine"),
    Attempt("the right machine, invited again", IN),
    Attempt("the thief, once that is added", "were revoked"),
    Attempt("another machine with a used token", "nothing listens there"),
    Attempt("a present member's name", "node-2 is a member of this cluster"),
)


def line_of(member: BareDaemon, node_id: str) -> tuple[str, Token]:
    answer = member.cli("cluster", "invite", node_id)
    assert answer.returncode == 0, answer.stderr
    *_, address, _, token = shlex.split(answer.stdout)
    return address, Token.parse(token)


def come(machine: BareDaemon, address: str, token: Token) -> str:
    line = ("cluster", "join", address, "--token", str(token), "--addr", machine.address)
    answer = machine.cli(*line)
    assert "Traceback" not in answer.stderr
    return answer.stdout + answer.stderr


def hint_of(machine: BareDaemon) -> str:
    return str((machine.ask("status") or {}).get("hint", ""))


def attempts(first: BareDaemon, right: BareDaemon, thief: BareDaemon) -> Iterator[str]:
    address, token = line_of(first, "node-3")
    first.stop()
    kept = first.state_dir / FILE_NAME
    late = json.loads(kept.read_text())
    late[0]["until"] = time.time() - 1
    kept.write_text(json.dumps(late))
    first.start()
    until(lambda: votes(first), "the first leads again")
    yield come(right, address, token)
    kept_address, own = line_of(first, "node-2")
    yield come(right, kept_address, Token(bytes(SECRET_BYTES), own.ca_fingerprint))
    yield come(right, kept_address, Token(own.secret, bytes(len(own.ca_fingerprint))))
    yield come(right, kept_address, token)
    yield come(thief, kept_address, own)
    yield come(right, kept_address, own)
    address, again = line_of(first, "node-2")
    yield come(right, address, again)
    right.start()
    until(lambda: votes(right), "the right machine is added")
    thief.start()
    yield str(until(lambda: "certificates of" in hint_of(thief) and hint_of(thief), "it is told"))
    until(lambda: "event=invitations_closed" in first.log_text, "nobody is invited any more")
    thief.config.unlink()
    yield come(BareDaemon(thief.state_dir, "node-2", "127.0.0.1:1"), address, again)
    yield first.cli("cluster", "invite", "node-2").stderr


def test_each_token_gets_its_expected_result(workdir: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    first, right, thief = (
        BareDaemon(workdir / whose, node_id, address)
        for whose, node_id, address in zip(
            ("first", "right", "thief"), ("node-1", "node-2", "node-2"), addresses, strict=True
        )
    )
    own = {"bind_addr": first.address, "advertise_addr": first.address}
    first.config.write_text(json.dumps({"cluster": {"enabled": True, "node_id": "node-1"} | own}))
    with Cluster([first, right, thief]):
        assert first.cli("cluster", "init", "--tls").returncode == 0
        first.start()
        until(lambda: votes(first), "the first leads")
        for expected, outcome in zip(EXPECTED, attempts(first, right, thief), strict=True):
            assert expected.outcome in outcome, expected.who
        assert votes(right)
