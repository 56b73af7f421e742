"""Whoever is refused by the workers' socket or for a certificate learns why, and what to do."""

import pytest

from nefia.base.streams import PeerCertificate
from nefia.base.text import format_second
from nefia.net.trust import Trust
from nefia.raft.configuration import RevokedKey, RevokedName
from nefia.state.queue.senders import key_from
from tests.admin.gated import parsed, through_gate, to

OF_REACTOR = key_from("web-1", "1")


@pytest.mark.parametrize(
    ("action", "params", "cause", "hint"),
    [
        ("queue_stats", {}, "does not serve queue_stats", "use the admin socket"),
        ("queue_claim", {"worker": "w"}, "must name its queue", "it is granted for build"),
        (
            *("queue_claim", {"worker": "w", "queue": "payroll"}),
            *("grant claim for the queue", "granted for build; see worker_socket.claim"),
        ),
        (
            *("queue_push", to("payroll")),
            *("grant push for the queue", "granted for reports; see worker_socket.push"),
        ),
        ("queue_push", to("reports") | {"key": OF_REACTOR}, OF_REACTOR, "not begin with beacon:"),
        ("queue_get", {"id": "3"}, "the queue of task 3", "it is granted for build, reports"),
    ],
)
async def test_a_worker_is_told_what_it_may_do_instead(action, params, cause, hint):
    error = await through_gate(parsed(action, **params))
    assert cause in error.message
    assert hint in error.hint
    assert ("payroll" in error.message) == (params.get("queue") == "payroll")


TRUST = Trust((RevokedKey("stolen", 12, 3),), True, (RevokedName("n1", 7200, 12, 3),))


@pytest.mark.parametrize(
    ("names", "key", "facts"),
    [
        (["n1"], "stolen", ["this key was revoked", "nefia cluster invite"]),
        (["n3", "n2"], "key", ["presented as n1 is for n2, n3"]),
        ([], "key", ["presented as n1 names no node", "the URI nefia://n1"]),
        (
            *(["n1"], "key"),
            [f"n1 that began before {format_second(7200)}", f"began at {format_second(60)}"],
        ),
    ],
    ids=["a revoked key", "other names", "no name", "a revoked name"],
)
def test_a_node_is_told_what_is_wrong_with_its_certificate(names, key, facts):
    message = TRUST.refuse("n1", PeerCertificate(frozenset(names), key, began_s=60)).message
    assert [fact for fact in facts if fact not in message] == []
