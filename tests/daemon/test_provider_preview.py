"""`nefia config push` names the people whom other `openid` settings leave behind."""

import json
import os
from datetime import timedelta
from pathlib import Path

import pytest

from nefia.base.errors import NoLeader
from nefia.cli.framework import Setup
from nefia.config.push.bundle import SALT_BYTES, pack
from nefia.config.push.store import PushStore
from nefia.tls.tunnel_keys import new_private_key
from tests.cli.fake_daemon import FakeDaemon, run, sent
from tests.lab.tunnels import write_tunnel
from tests.tls.cluster import Cluster, new_ca

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root may push")
ISSUER = "https://login.example.com"
NAMES = {"restricted": "Anna (a)", "restricted_count": 1}
NAMES |= {"without_token": "Bob (b)", "without_token_count": 1}


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (NAMES, ["token of Bob (b) will no longer be used"]),
        (NoLeader("there is no leader"), ["Could not ask the leader", "dry run"]),
    ],
)
def test_the_preview_has_the_leaders_names(tmp_path_factory, answer, told):
    path = configured(tmp_path_factory)
    output, requests = preview(path, answer)
    assert [each for each in told if each not in output] == [], output
    assert sent(requests[-2]) == {"issuer": ISSUER, "client_id": "42"}


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("old", "new", "is_told"),
    [('["a"]', '["b"]', False), (ISSUER, f"{ISSUER}/b", True), ('"42"', '"43"', True)],
)
def test_only_a_change_of_the_provider_is_previewed(
    tmp_path_factory, monkeypatch, old, new, is_told
):
    path = configured(tmp_path_factory)
    installed = pack(Setup().load_from(path), bytes(SALT_BYTES))
    monkeypatch.setattr(PushStore, "bundle", lambda store, version: installed)
    path.write_text(path.read_text().replace(old, new))
    output, _ = preview(path, NAMES)
    assert "dry run" in output
    assert "lifetime" not in output
    assert ("Bob" in output) == is_told


def test_a_push_says_how_many_devices_a_shorter_lifetime_ends(tmp_path_factory):
    path = configured(tmp_path_factory)
    path.write_text(path.read_text().replace('"recheck"', '"lifetime": "720h", "recheck"'))
    output, requests = preview(path, NAMES)
    assert sent(requests[-1]) == {"lifetime": "720h"}
    assert "2 devices will end 30d after this push" in output


def configured(tmp_path_factory) -> Path:
    member = Cluster(tmp_path_factory.mktemp("p"), None, new_ca(), timedelta(), 0).members[0]
    (member.directory / "state").mkdir(mode=0o700)
    interface = {"PrivateKey": new_private_key(), "Address": "10.77.0.1/24", "ListenPort": "51820"}
    hub = write_tunnel(member.directory, interface)
    openid = {"issuer": ISSUER, "client_id": "42", "staff": ["a"], "recheck": "1h"}
    portal = {"name": "p", "kind": "portal", "url": "http://localhost:8000", "openid": openid}
    services = [{"name": "wg0", "kind": "wireguard", "config": str(hub)}]
    services.append(portal | {"listen": "127.0.0.1:800", "user": "nobody"})
    path = Path(member.setup.config)
    path.write_text(json.dumps(json.loads(path.read_text()) | {"services": services}))
    return path


def preview(path: Path, answer):
    answers = {"status": {"cluster_id": "c"}, "config_check": {}, "provider_preview": answer}
    answers["config_trials"] = {"trials": []}
    answers["lifetime_preview"] = {"devices": "pc, phone", "count": 2, "are_bound": True}
    with FakeDaemon(path.parent / "state", **answers) as fake:
        result = run("--config", str(path), "config", "push", "--dry-run")
    return result.output, [each for each in fake.requests if each.action != "config_trials"]
