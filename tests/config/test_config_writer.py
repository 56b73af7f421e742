"""When nefia rewrites nefia.yaml, none of the user's content is lost."""

from pathlib import Path

from nefia.config.parsing.writer import shared_part, with_cluster

WRITTEN = """\
# the hub
state_dir: "/srv/nefia"
session_ttl_minutes: 60
cluster:
  enabled: true   # yes
  node_id: "node-1"
  tls_enabled: false  # not yet
  raft:
    leader_lease: "400ms"  # short
# what the leader runs
services:
- name: wg0
  kind: wireguard
  config: wg0.conf
- name: reactor
  kind: reactor
  listen: "0.0.0.0:9500"
  token_file: "/etc/nefia/token"
  tls_key_file: ""
"""


def test_keys_are_entered_and_comments_stay() -> None:
    entered = with_cluster(WRITTEN, {"tls_enabled": True, "tls_ca_file": "/etc/nefia/ca.pem"})
    assert "  tls_enabled: true   # not yet\n" in entered
    assert "  tls_ca_file: /etc/nefia/ca.pem\n" in entered
    kept = [line for line in entered.splitlines() if "tls_enabled" not in line]
    assert [line for line in kept if "ca.pem" not in line] == [
        line for line in WRITTEN.splitlines() if "tls_enabled" not in line
    ]


def test_a_file_without_a_cluster_gets_one() -> None:
    assert with_cluster("", {"enabled": True}) == "cluster:\n  enabled: true\n"
    assert with_cluster("cluster:\n", {"enabled": True}) == "cluster:\n  enabled: true\n"


def test_other_nodes_get_the_shared_settings() -> None:
    shared = shared_part(WRITTEN, Path("/opt/hub"))
    for line in (
        "session_ttl_minutes: 60",
        '    leader_lease: "400ms"  # short',
        "  config: /opt/hub/wg0.conf",
        '  listen: "0.0.0.0:9500"',
    ):
        assert line in shared.splitlines()
    for own in ("state_dir", "node_id", "enabled"):
        assert own not in shared
    assert shared_part("cluster:\n  node_id: a\n", Path("/")) == ""


def test_other_nodes_get_the_secrets_of_webhooks() -> None:
    alert = "{action: alert, secret_file: hook}"
    text = f"{WRITTEN}  rules:\n  - {{name: a, do: [{alert}, {alert}]}}\n"
    shared = shared_part(text, Path("/opt/hub"))
    assert shared.count("/opt/hub/hook") == 2
