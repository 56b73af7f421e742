"""`nefia config push` names the people whom other `openid` settings leave behind."""

from __future__ import annotations

import json
import os
from datetime import timedelta
from pathlib import Path

import pytest

from nefia.base.errors import NoLeader
from nefia.tls.tunnel_keys import new_private_key
from tests.cli.fake_daemon import FakeDaemon, run, sent
from tests.end_to_end.tunnels import write_tunnel
from tests.tls.cluster import Cluster, new_ca

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root may push")
ISSUER = "https://login.example.com"
NAMES = {"restricted": "Anna (a)", "restricted_count": 1}
NAMES |= {"without_token": "Bob (b)", "without_token_count": 1}


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (
            NAMES,
            [
                "restriction of Anna (a) will no longer apply",
                "token of Bob (b) will no longer be used",
            ],
        ),
        (NoLeader("there is no leader"), ["Could not ask the leader", "dry run"]),
    ],
)
def test_the_preview_has_the_leaders_names(tmp_path_factory, answer, told):
    member = Cluster(tmp_path_factory.mktemp("p"), None, new_ca(), timedelta(), 0).members[0]
    (state_dir := member.directory / "state").mkdir(mode=0o700)
    interface = {"PrivateKey": new_private_key(), "Address": "10.77.0.1/24", "ListenPort": "51820"}
    hub = write_tunnel(member.directory, interface)
    openid = {"issuer": ISSUER, "client_id": "42", "staff": ["a"], "recheck": "1h"}
    portal = {"name": "p", "kind": "portal", "url": "http://localhost:8000", "openid": openid}
    services = [{"name": "wg0", "kind": "wireguard", "config": str(hub)}]
    services.append(portal | {"listen": "127.0.0.1:8000", "user": "nobody"})
    path = Path(member.setup.config)
    path.write_text(json.dumps(json.loads(path.read_text()) | {"services": services}))
    answers = {"status": {"cluster_id": "c"}, "config_check": {}, "provider_preview": answer}
    with FakeDaemon(state_dir, **answers) as fake:
        result = run("--config", str(path), "config", "push", "--dry-run")
    assert [each for each in told if each not in result.output] == [], result.output
    assert sent(fake.requests[-1]) == {"issuer": ISSUER, "client_id": "42"}
