"""A file with a public address has to decide on mTLS. Nothing here opens a socket."""

import json

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config import load
from tests.cli.fake_daemon import run

PRIVATE = {
    "enabled": True,
    "node_id": "node-1",
    "bind_addr": "0.0.0.0:9700",
    "advertise_addr": "10.99.0.1:9700",
}


def loaded(tmp_path, **keys):
    path = tmp_path / "nefia.yaml"
    path.write_text(json.dumps({"cluster": PRIVATE | keys}))
    return load(path, state_dir=str(tmp_path), environ={}, is_root=False)


@pytest.mark.parametrize("host", ["11.0.0.1", "[2a00::1]", "[::ffff:11.0.0.1]"])
@pytest.mark.parametrize("key", ["bind_addr", "advertise_addr", "peers"])
def test_a_public_address_needs_the_key(tmp_path, key, host):
    address = f"{host}:9700"
    keys = {key: [{"id": "node-2", "address": address}] if key == "peers" else address}
    with pytest.raises(InvalidConfiguration, match=rf"cluster.{key}.* public.*init --tls"):
        loaded(tmp_path, **keys)
    assert not loaded(tmp_path, tls_enabled=False, **keys).cluster.refuses_public_addresses


@pytest.mark.parametrize(
    "host", ["10.99.0.1", "192.168.1.2", "100.64.0.1", "127.0.0.1", "[fd00::1]", "node-1"]
)
def test_any_other_address_needs_none(tmp_path, host):
    assert loaded(tmp_path, advertise_addr=f"{host}:9700").cluster.refuses_public_addresses


def test_init_with_tls_cures_the_file(tmp_path):
    path = tmp_path / "nefia.yaml"
    path.write_text(json.dumps({"cluster": PRIVATE | {"advertise_addr": "11.0.0.1:9700"}}))
    options = "--config", str(path), "--state-dir", str(tmp_path / "state")
    assert "is a public address" in run(*options, "cluster", "init").stderr
    assert run(*options, "cluster", "init", "--tls").exit_code == 0
    assert run(*options, "config", "check").exit_code == 0
