"""The provider is asked again by default, except where that would lock people out."""

import json

import msgspec
import pytest

from nefia.config import carried_over
from nefia.config.diff import differing
from nefia.config.kinds import missing_keys
from nefia.config.schema.portal import Launch
from nefia.node.settings import config_digests, digest_of
from nefia.portal.server import _openid_settings
from nefia.services.portal import PortalService
from tests.config.portal_hub import hub, loaded  # noqa: F401 - a fixture

OPENID = {"issuer": "https://id.example.com", "client_id": "nefia", "staff": ["staff"]}
RECHECK = "services[1].openid.recheck"


@pytest.fixture
def configure(hub):  # noqa: F811
    """Return a function that loads the hub with a portal, whose `openid` has these keys too."""
    tunnel = hub.read_text()

    def with_portal(has_openid=True, **keys):
        portal = {"name": "portal", "kind": "portal", "url": "http://localhost:8000"}
        portal["listen"] = "127.0.0.1:800"
        if has_openid:
            portal["openid"] = OPENID | keys
        hub.write_text(f"{tunnel}  - {json.dumps(portal)}\n")
        return loaded(hub)

    return with_portal


def upgrade(configure, **keys):
    """Leave the data of 0.9.0, and do what the first start of this release does."""
    (configure(**keys).data_dir / "raft.db").mkdir(parents=True)
    carried_over.settle(configure(**keys))


def launched(config):
    """Return the portal's settings as its process gets them."""
    guard = type("Guard", (), {"state_dir": config.state_dir})
    service = PortalService.__new__(PortalService)
    service.config = config.services[1]
    service._guard = guard
    argument = service._command("pulses").run[-1]
    return msgspec.json.decode(argument, type=Launch, dec_hook=lambda kind, it: kind(it)).config


def recheck_of(config):
    portal = launched(config)
    return _openid_settings(portal.openid, portal.recheck).recheck


def faults(config):
    return [each.code() for each in missing_keys(config.services)]


@pytest.mark.parametrize(("keys", "seconds"), [({}, 3600), ({"recheck": ""}, None)])
def test_a_new_portal_rechecks_unless_it_opts_out(configure, keys, seconds):
    config = configure(**keys)
    assert recheck_of(config) == seconds
    assert faults(config) == []


@pytest.mark.parametrize("keys", [{}, {"staff": ["staff", "interns"]}])
def test_an_older_block_goes_on_with_a_fault_also_after_another_change(configure, keys):
    upgrade(configure)
    config = configure(**keys)
    assert recheck_of(config) is None
    assert faults(config) == ["recheck_undecided"]


@pytest.mark.parametrize(("named", "seconds"), [("1h", 3600), ("", None)])
def test_naming_the_key_ends_the_fault(configure, named, seconds):
    upgrade(configure)
    config = configure(recheck=named)
    assert recheck_of(config) == seconds
    assert faults(config) == []
    assert config.services != configure().services, "a reload must restart the portal"


def test_a_block_that_an_older_portal_gets_later_has_the_default(configure):
    upgrade(configure, has_openid=False)
    assert recheck_of(configure()) == 3600


def test_the_default_is_no_drift_against_0_9_0_but_against_an_older_block(configure):
    new = config_digests(configure())
    upgrade(configure)
    carried = config_digests(configure())
    assert new[RECHECK] == carried[RECHECK] == digest_of(None)
    assert differing(new, carried) == [f"{RECHECK} by default"]


def test_the_command_line_has_no_digest_against_which_a_password_could_be_guessed(configure):
    config = configure()
    assert config.services[1].digest
    assert launched(config).digest == ""
