"""A table of certificates, what each tries on real daemons, and the result."""

import json
import os
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from attrs import frozen

from nefia.base.errors import NefiaError
from nefia.net.call_wire import ALONE
from nefia.net.handshake import CALLS, Hello, Rejection
from nefia.node.replication.forwarding import ACTION, Forwarded
from nefia.tls.certificates import KeyPair
from nefia.tls.invitation import vouch_for
from nefia.tls.keystore import TlsFiles
from tests.end_to_end.tls_matrix import SECONDS, one_handshake, send
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon, certified
from tests.lab.raw_calls import call
from tests.tls.certificates import Recipe, signer
from tests.waiting import until

pytestmark = pytest.mark.realtime

BACK, LEARNS = "it is a follower again", "it learns that it was removed"
OLD = "the certificates of node-2 that began before"
BEGINS_NOW = Recipe(usages=("serverAuth", "clientAuth"), valid=(0, 24))
"""The other certificates became valid an hour ago."""
WEB_SERVER, MEMBER = "a web server of the same authority", "a member"
REQUESTS: dict[str, dict[str, object]] = {
    "remove_peer": {"id": "node-3", "dry_run": True},
    "remove_peer by force": {"id": "node-3", "force": True},
    "remove_peer and revoke": {"id": "node-3", "revoke": True},
    "add_peer": {"id": "node-9", "addr": "127.0.0.1:1"},
    "add_peer unchecked": {"id": "node-9", "addr": "127.0.0.1:1", "preflight": False},
    "add_peer and lock out": {"id": "node-9", "addr": "127.0.0.1:1", "first_second": 1},
    "queue_push": {"payload": 1},
}


@frozen
class Row:
    who: str
    tries: str
    outcome: str


EXPECTED = (
    Row(WEB_SERVER, "queue_push", "names no node"),
    Row(WEB_SERVER, "queue_push, of a node without tls_require_names", "not_leader"),
    Row(MEMBER, "remove_peer", '"after":'),
    Row(MEMBER, "remove_peer by force", "no member can ask another for remove_peer"),
    Row(MEMBER, "remove_peer and revoke", "no member can ask another for remove_peer"),
    Row(MEMBER, "add_peer", "peer_unreachable"),
    Row(MEMBER, "add_peer unchecked", "no member can ask another for add_peer"),
    Row(MEMBER, "add_peer and lock out", "no member can ask another for add_peer"),
    Row(MEMBER, "queue_push", '"state":"pending"'),
    Row(MEMBER, "add_peer of node-9 by its invitation", '"after":'),
    Row(MEMBER, "add_peer of node-8 by that of node-9", "no member can ask another"),
    Row("removed while it was away", "speaks", LEARNS),
    Row("removed while it was away", "is added with its old key", BACK),
    Row("revoked while it was away", "speaks", LEARNS),
    Row("revoked while it was away", "is added with its old key", "this key was revoked"),
    Row("revoked while it was away", "is added with a key from before that it never showed", OLD),
    Row("revoked while it was away", "is added with a new key", BACK),
)


def ask_as(node_id: str, files: TlsFiles, leader: Daemon, action: str, **params: object) -> str:
    """Return the leader's answer to a request on the Raft port."""
    hello = Hello(
        purpose=CALLS,
        lane=ALONE,
        node_id=node_id,
        instance_id="",
        cluster_id=leader.status()["cluster_id"],
        incarnation="x",
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.load_cert_chain(files.cert, files.key)
    host, port = leader.address.rsplit(":", 1)
    with (
        socket.create_connection((host, int(port)), SECONDS) as raw,
        context.wrap_socket(raw) as connection,
    ):
        send(connection, hello)
        answer = one_handshake(connection)
        if isinstance(answer, Rejection):
            return answer.message
        body = Forwarded("", [json.dumps({"action": action, **params}).encode()]).encode()
        connection.sendall(call(ACTION.number, body))
        return connection.recv(1 << 16).decode(errors="replace")


def test_each_certificate_gets_its_expected_result(workdir: Path) -> None:
    with new_cluster(workdir, raft=PATIENT, tls=True) as cluster:
        lenient = cluster.daemons[2]
        lenient.configure(cluster={"tls_require_names": False})
        leader, other, _ = cluster.form().daemons
        assert [d for d in cluster.daemons if "event=names_not_required" in d.log_text] == [lenient]
        cluster.lead_with(leader)
        web = certified(workdir, "www", "no-id")
        found = [Row(WEB_SERVER, "queue_push", ask_as("node-2", web, leader, "queue_push"))]
        heard = ask_as("node-2", web, lenient, "queue_push", payload=1)
        found.append(Row(WEB_SERVER, "queue_push, of a node without tls_require_names", heard))
        own = TlsFiles(
            *(workdir / "node-2-tls" / name for name in ("cert.pem", "key.pem", "ca.pem"))
        )
        found += [
            Row(MEMBER, tries, ask_as("node-2", own, leader, tries.split()[0], **params))
            for tries, params in REQUESTS.items()
        ]
        found += invited(leader, own)
        found += away(leader, other, "removed")
        found += away(leader, other, "revoked")
        events = leader.call("history")["events"]
        removals = [event["asked_by"] for event in events if event["kind"] == "removed"]
        assert removals == ["root on node-1"] * 2
    for row, expected in zip(found, EXPECTED, strict=True):
        assert (row.who, row.tries) == (expected.who, expected.tries)
        assert expected.outcome in row.outcome


def invited(leader: Daemon, member: TlsFiles) -> Iterator[Row]:
    """Only the CA key can make an invitation, and it is valid for one name and address."""
    cluster_ca = signer("authority")
    address, cluster_id = "127.0.0.1:1", leader.status()["cluster_id"]
    invitation = vouch_for(
        KeyPair(cluster_ca.pem, cluster_ca.key_pem),
        cluster_id=cluster_id,
        node_id="node-9",
        address=address,
        first_second=0,
        until=time.time() + 60,
    )
    for new, whose in (("node-9", "its invitation"), ("node-8", "that of node-9")):
        asked = {"id": new, "addr": address, "preflight": False, "dry_run": True}
        answer = ask_as("node-2", member, leader, "add_peer", invitation=invitation, **asked)
        yield Row(MEMBER, f"add_peer of {new} by {whose}", answer)


def away(leader: Daemon, node: Daemon, how: str) -> Iterator[Row]:
    """The node is down while it is removed, then returns and is added again."""
    until(lambda: knows_key(leader, node), "its key is known")
    node.kill()
    locks = {"revoke": True} if how == "revoked" else {}
    answer = leader.call("remove_peer", id=node.node_id, force=True, **locks)
    assert answer.get("locked_keys") == (1 if locks else None)
    node.start()
    until(lambda: state_of(node) == "Removed", "it learns of its removal")
    who = f"{how} while it was away"
    yield Row(who, "speaks", LEARNS)
    why = node.cli("cluster", "why").stdout
    assert (f"nefia cert issue --node {node.node_id}" in why) == bool(locks)
    yield Row(who, "is added with its old key", added(leader, node))
    if locks:
        renew(node, "both")
        yield Row(who, "is added with a key from before that it never showed", added(leader, node))
        renew(node, BEGINS_NOW)
        yield Row(who, "is added with a new key", added(leader, node))


def renew(node: Daemon, recipe: str | Recipe) -> None:
    loaded = "event=certificates_loaded"
    before = node.log_text.count(loaded)
    certified(node.config.parent, node.node_id, recipe)
    os.kill(node.pid, signal.SIGHUP)
    until(lambda: node.log_text.count(loaded) > before, "it has another key")


def added(leader: Daemon, node: Daemon) -> str:
    try:
        leader.call("add_peer", id=node.node_id, addr=node.address)
    except NefiaError as error:
        return error.message
    until(lambda: state_of(node) == "Follower", "it is back")
    return BACK


def state_of(daemon: Daemon) -> str | None:
    status = daemon.ask("status")
    return status["state"] if status else None


def knows_key(leader: Daemon, node: Daemon) -> bool:
    members = leader.call("members")["members"]
    return any(each["id"] == node.node_id and "key" in each for each in members)
