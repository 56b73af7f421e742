"""Requests that contradict themselves or are not granted, and what a worker leaves of signals."""

import json
import signal
from types import SimpleNamespace

import pytest

from nefia.admin.actions.table import COMMANDS
from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest
from nefia.admin.worker_gate import WorkerGate
from nefia.api.hub.guests import Guest, PortalInviteMany
from nefia.api.queue import QueuePush
from nefia.api.sockets import SERVICE_SOCKET_NAME
from nefia.api.values import Json
from nefia.base.errors import InvalidArgument, Permission, TooLarge
from nefia.client import admin_client, pushing, termination
from nefia.client.blocking import finished
from nefia.state.commands import DeleteValue, DeleteValueInSlot

CLAIM = {"limit": 1, "slot": "s", "slot_counter": 1, "request_id": "r"}
REPORTS = {"reports": [{"id": "1", "token": 1}]}


def parsed(action, **params):
    return parse_request(json.dumps({"action": action, **params}).encode())


@pytest.mark.parametrize(
    ("params", "said"),
    [
        (CLAIM | {"wait": "1s"}, None),
        (CLAIM | REPORTS, None),
        (CLAIM | {"slot": ""}, '"limit" needs'),
        (CLAIM | {"slot_counter": 0}, '"limit" needs'),
        ({"limit": 1, "slot": "s", "slot_counter": 1}, '"limit" needs'),
        (CLAIM | REPORTS | {"wait": "1s"}, '"wait" needs'),
        ({"wait": "1s"}, '"wait" needs'),
    ],
)
def test_an_exchange_claims_only_in_a_slot_and_keeps_no_report_waiting(params, said):
    request = parsed("queue_exchange", worker="w", **params)
    if said is None:
        assert isinstance(request, AdminRequest)
    else:
        assert said in request.error.message


def test_a_delete_keeps_its_conditions_and_its_slot():
    def command(**params):
        request = parsed("kv_delete", key="k", if_version=3, term=7, request_id="r", **params)
        return COMMANDS["kv_delete"].command(None, request)

    assert command() == DeleteValue("k", 3, 7)
    assert command(slot="s", slot_counter=2) == DeleteValueInSlot("k", 3, 7, "s", 2)


def test_two_guests_may_share_a_name_but_no_secret(monkeypatch):
    monkeypatch.setattr("nefia.api.hub.guests.check_secret", lambda secret: None)
    anna = Guest("anna", new_secret="A" * 43)
    PortalInviteMany(guests=(anna, Guest("anna"), Guest("dora")), secret="s").check()
    ben = Guest("ben", new_secret="A" * 43)
    with pytest.raises(InvalidArgument, match="of their own"):
        PortalInviteMany(guests=(anna, ben), secret="s").check()


async def test_an_action_without_a_rule_for_its_grant_is_refused(monkeypatch):
    monkeypatch.setattr("nefia.admin.worker_gate.SERVED", {"status"})
    answers = []
    gate = WorkerGate(handler=None, answer=None, local_queue_of=None, claim=(), push=())
    await gate(parsed("status"), answers.append)()
    [refusal] = answers
    assert isinstance(refusal, Permission)


def test_a_single_task_that_is_too_large_is_not_halved():
    async def send(request, request_id):
        sizes.append(len(request.tasks))
        raise TooLarge("it is too large")

    sizes = []
    with pytest.raises(TooLarge):
        finished(pushing._push(send, [QueuePush(Json.of(1))] * 4, "batch", []))
    assert sizes == [4, 2, 1]


def test_a_closed_socket_of_a_service_does_not_suggest_the_admin_group():
    error = admin_client._not_connected(f"/run/shop/{SERVICE_SOCKET_NAME}", PermissionError())
    assert isinstance(error, Permission)
    assert error.hint == "it is for the user: of that service, or the User= of its unit"


@pytest.fixture
def handlers():
    before = {each: signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM)}
    yield SimpleNamespace(old=lambda *_: None, new=lambda *_: None)
    for number, handler in before.items():
        signal.signal(number, handler)


def test_a_handler_that_a_task_has_installed_stays(handlers):
    signal.signal(signal.SIGTERM, handlers.old)
    with termination.exits_deferred(stop=None, is_in_task=None):
        signal.signal(signal.SIGTERM, handlers.new)
        signal.signal(signal.SIGINT, handlers.new)
    assert signal.getsignal(signal.SIGTERM) is handlers.new
    assert signal.getsignal(signal.SIGINT) is handlers.new
