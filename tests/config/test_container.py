"""In the container image, what needs the machine's systemd is refused."""

import json

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config import load

UNIT = {"name": "web", "kind": "systemd", "unit": "nginx"}
ADDRESS = {"name": "ip", "kind": "address", "address": "192.0.2.10/24"}


def loaded(tmp_path, service, **more):
    address = "192.0.2.1:9700"
    cluster = {"enabled": True, "node_id": "a", "bind_addr": address, "advertise_addr": address}
    path = tmp_path / "nefia.yaml"
    path.write_text(json.dumps({"cluster": cluster | more, "services": [service]}))
    return load(path, state_dir=str(tmp_path), environ={}, is_root=False)


@pytest.mark.parametrize(("service", "key"), [(UNIT, "unit"), (ADDRESS | {"flows": True}, "flows")])
def test_it_is_refused_only_there_and_not_on_a_witness(tmp_path, monkeypatch, service, key):
    loaded(tmp_path, service)
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    with pytest.raises(InvalidConfiguration, match=f"{key}.*nefia runs in a container"):
        loaded(tmp_path, service)
    loaded(tmp_path, service, may_lead=False)
    loaded(tmp_path, ADDRESS)
