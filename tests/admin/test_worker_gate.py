"""Every action is either served on the workers' socket, or refused there."""

import pytest

from nefia.admin.protocol import AdminRequest
from nefia.admin.worker_gate import SERVED
from nefia.api.action import declarations
from nefia.base.errors import NoLeader, Permission
from nefia.state.queue.senders import key_from
from tests.admin.gated import QUEUES, parsed, through_gate, to

REFUSED_MODULES = {
    "alerts",
    "backups",
    "certificates",
    "cluster",
    "conditions",
    "data",
    "hub",
    "pushes",
    "service_logs",
    "sessions",
}
"""The modules of `nefia.api` that have no action for a worker."""
REFUSED_ACTIONS = {
    "queue_cancel",
    "queue_cancel_all",
    "queue_list",
    "queue_release",  # It names a request id, whose queue the gate cannot tell.
    "queue_remove",
    "queue_remove_all",
    "queue_set",
    "queue_retry",
    "queue_retry_all",
    "queue_stats",
}


def module_of(declared):
    return declared.__module__.split(".")[2]


REFUSED = sorted(
    name
    for name, declared in declarations().items()
    if name in REFUSED_ACTIONS or module_of(declared) in REFUSED_MODULES
)


def test_every_action_is_classified():
    unclassified = {
        name: module_of(declared)
        for name, declared in declarations().items()
        if name not in SERVED and name not in REFUSED
    }
    assert unclassified == {}, "add each to REFUSED_ACTIONS, or its module to REFUSED_MODULES"
    assert not SERVED.intersection(REFUSED)
    assert declarations().keys() >= REFUSED_ACTIONS


async def test_every_other_action_is_refused():
    """Each carries the parameters of a granted request, so only its name can be the reason."""
    granted = parsed("queue_get", id="1").params
    for action in declarations().keys() - SERVED:
        request = AdminRequest(action, 1, granted, "", False, "linearizable", b"")
        assert isinstance(await through_gate(request), Permission), action


@pytest.mark.parametrize("local", [QUEUES, {}], ids=["applied here", "known only to the leader"])
@pytest.mark.parametrize(
    ("action", "params", "granted"),
    [
        ("queue_extend", {"token": 1}, {"1"}),
        ("queue_detach", {"token": 1, "handle": "h"}, {"1"}),
        ("queue_ack", {"token": 1}, {"1"}),
        ("queue_fail", {"token": 1}, {"1"}),
        ("queue_get", {}, {"1", "2"}),
    ],
)
async def test_a_task_is_served_by_its_queue(action, params, granted, local):
    for task_id, queue in QUEUES.items():
        result = await through_gate(parsed(action, id=task_id, **params), local=local)
        if task_id in granted:
            assert result == "passed"
        else:
            assert isinstance(result, Permission)
            assert queue not in str(result.to_json())


async def test_a_task_of_an_unknown_queue_is_not_served():
    ack = parsed("queue_ack", id="1", token=1)
    result = await through_gate(ack, local={}, leader_error=NoLeader("an election"))
    assert isinstance(result, NoLeader)
    assert result.changed is False


@pytest.mark.parametrize(
    ("action", "params", "passes"),
    [
        ("queue_claim", {"worker": "w", "queue": "build"}, True),
        ("queue_claim", {"worker": "w", "queue": "reports"}, False),
        ("queue_exchange", {"worker": "w", "queue": "build"}, True),
        ("queue_exchange", {"worker": "w", "queue": "reports"}, False),
        ("queue_exchange", {"worker": "w"}, False),
        ("queue_claim", {"worker": "w"}, False),
        ("queue_push", to("reports"), True),
        ("queue_push", to("build"), False),
        ("queue_push", to("reports") | {"key": key_from("web-1", "1")}, False),
        ("queue_push", {"tasks": [to("reports") | {"key": key_from("web-1", "1")}]}, False),
        ("queue_push", {"payload": 1}, False),
        ("queue_push", {"tasks": [to("reports"), to("reports")]}, True),
        ("queue_push", {"tasks": [to("reports"), to("payroll")]}, False),
    ],
)
async def test_claims_and_pushes_are_granted_by_queue(action, params, passes):
    result = await through_gate(parsed(action, **params))
    assert result == "passed" if passes else isinstance(result, Permission)


@pytest.mark.parametrize(
    ("action", "params"),
    [
        ("kv_get", lambda text: {"key": text}),
        ("kv_put", lambda text: {"key": text, "value": "1"}),
        ("kv_delete", lambda text: {"key": text}),
        ("kv_list", lambda text: {"prefix": text}),
    ],
)
async def test_keys_are_granted_by_prefix(action, params):
    prefixes = ("importer/", "shared")
    for text in ("importer/", "importer/cursor", "shared-2"):
        request = parsed(action, **params(text))
        assert await through_gate(request, prefixes=prefixes) == "passed"
        assert isinstance(await through_gate(request), Permission), "none is granted by default"
    for text in ("importer", "importers/cursor", "payroll/importer/", "s"):
        result = await through_gate(parsed(action, **params(text)), prefixes=prefixes)
        assert isinstance(result, Permission), text


async def test_a_list_of_all_keys_is_never_granted():
    assert isinstance(await through_gate(parsed("kv_list"), prefixes=("importer/",)), Permission)
