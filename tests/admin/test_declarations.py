"""The declarations of the actions, and what is derived from them."""

from typing import get_args
from unittest.mock import Mock

import pytest

from nefia.admin.actions.data import DataActions
from nefia.admin.actions.service import LogActions
from nefia.admin.actions.table import ACTIONS, COMMANDS
from nefia.admin.parser import parse_request
from nefia.alerts.probe import Probe
from nefia.api import cluster, queue, values
from nefia.api.docstrings import field_doc
from nefia.base.errors import Undecodable
from nefia.client.admin_client import AdminClient
from nefia.daemon.daemon import make_dispatcher
from nefia.daemon.reload import ReloadPreview
from nefia.provisioning.certificates import CertificateManager
from nefia.provisioning.push.sender import Sender
from nefia.provisioning.push.trials import TrialKeeper
from nefia.provisioning.statements import Statements
from nefia.state.records import TaskState
from tests.cli.fake_daemon import FakeDaemon
from tools import admin_api
from tools.declarations import doc_of, fields_of


@pytest.mark.parametrize("name", ACTIONS)
def test_every_action_and_parameter_is_described(name):
    declared = ACTIONS[name]
    assert doc_of(declared)
    assert [each.name for each in fields_of(declared) if not field_doc(declared, each)] == []


@pytest.mark.release
def test_the_reference_is_current():
    stale = [path.name for path, text in admin_api.pages().items() if path.read_text() != text]
    assert stale == [], "run python -m tools.admin_api"


def test_every_declared_action_has_a_handler():
    blank = object.__new__
    tls = Mock(
        statements=blank(Statements), certificates=blank(CertificateManager), sender=blank(Sender)
    )
    tls.trials = blank(TrialKeeper)
    owners = map(blank, (Probe, LogActions, DataActions, ReloadPreview))
    actions = make_dispatcher(Mock(), Mock(), Mock(), tls, *owners).actions
    assert actions.keys() == ACTIONS.keys()
    assert {name for name, each in actions.items() if each.perform is None} == COMMANDS.keys()


def test_the_states_of_a_task_are_those_of_the_state():
    assert set(get_args(queue.State)) == set(TaskState)


def test_defaults_are_not_sent():
    assert cluster.RemovePeer("n2").params() == {"id": "n2"}
    push = queue.QueuePush(values.Json.of(None), delay=values.Duration("1m"))
    assert push.params() == {"payload": None, "delay": "1m"}


def test_an_answer_keeps_the_keys_of_a_newer_daemon(tmp_path):
    sent = {"changed": True, "later": [1]}
    with FakeDaemon(tmp_path, drain=sent), AdminClient(tmp_path / "admin.sock") as client:
        answer = client.answer(cluster.Drain("n2"))
    assert (answer.result.changed, answer.json) == (True, sent)


@pytest.mark.parametrize(("kind", "changed"), [(cluster.Drain, "unknown"), (queue.QueueGet, False)])
def test_an_unreadable_answer_says_whether_anything_has_changed(kind, changed):
    with pytest.raises(Undecodable, match=kind.action) as raised:
        kind.result_of({})
    assert raised.value.changed == changed


def test_an_empty_list_of_topics_is_answered_with_the_choices():
    assert "membership" in parse_request(b'{"action": "watch", "events": []}').error.message


def test_a_parameter_that_may_be_left_out_may_not_be_null():
    refused = parse_request(b'{"action": "transfer_leader", "to": null}')
    assert refused.error.message == '"to" must be a string, not null'


PORTAL_READS = {
    *("access", "access_who", "challenge", "devices", "group", "group_list", "groups", "history"),
    *("invitation", "invitations", "link", "list", "load_acme", "log", "machines", "me"),
    *("name_servers", "newcomers", "overview", "passkeys", "people", "person", "rechecks", "show"),
    *("form", "namesakes", "sign_ins", "unassigned"),
}


def test_the_portals_reads_are_declared_as_such():
    """Any other request waits for earlier changes, and a timeout calls its outcome unknown."""
    reads = {name for name, it in ACTIONS.items() if name.startswith("portal_") and it.reads_only}
    assert reads == {f"portal_{name}" for name in PORTAL_READS}
