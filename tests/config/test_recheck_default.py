"""The provider is asked again by default. An older portal has to say whether it is."""

import json

import msgspec
import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config.diff import differing
from nefia.config.migrations import carried_over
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


def upgrade(configure, record):
    state_dir = configure().state_dir
    state_dir.mkdir(exist_ok=True)
    carried_over.write(state_dir, record)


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


@pytest.mark.parametrize(("keys", "seconds"), [({}, 3600), ({"recheck": ""}, None)])
def test_a_new_portal_rechecks_unless_it_opts_out(configure, keys, seconds):
    assert recheck_of(configure(**keys)) == seconds


@pytest.mark.parametrize("record", [None, {"portal": ["*"]}, {"its-former-name": ["*"]}])
@pytest.mark.parametrize(("named", "seconds"), [("1h", 3600), ("", None)])
def test_an_older_block_is_refused_until_it_names_the_key(configure, record, named, seconds):
    upgrade(configure, record)
    with pytest.raises(InvalidConfiguration, match=r"openid\.recheck: .*recheck: 1h"):
        configure()
    assert recheck_of(configure(recheck=named)) == seconds
    configure(has_openid=False)


def test_a_new_portal_on_an_older_cluster_has_the_default(configure):
    upgrade(configure, {configure().services[0].name: ["*"]})
    assert recheck_of(configure()) == 3600


def test_the_default_is_no_drift_against_0_10_0_but_against_no_recheck(configure):
    default = config_digests(configure())
    assert default[RECHECK] == digest_of(None)
    assert differing(default, config_digests(configure(recheck=""))) == [f"{RECHECK} by default"]
