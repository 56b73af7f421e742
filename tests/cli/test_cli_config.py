"""The output of `nefia config check` for a valid file."""

import socket
from pathlib import Path

import pytest
from click.testing import CliRunner

from nefia.cli.root import root
from tests.lab.reactors import write_token


def test_interfaces_that_the_machine_lacks_are_named(tmp_path: Path) -> None:
    path = tmp_path / "nefia.yaml"
    path.write_text(
        "services:\n"
        "  - {name: a, kind: address, address: 192.0.2.10/24, interface: lo}\n"
        "  - {name: b, kind: address, address: 192.0.2.11/24, interface: absent7}\n"
    )
    result = CliRunner().invoke(root, ["--config", str(path), "config", "check"])
    assert result.exit_code == 0
    assert "now: service b: there is no interface absent7." in result.stderr


def check(tmp_path, text, exit_code=0):
    path = tmp_path / "nefia.yaml"
    path.write_text(text)
    result = CliRunner().invoke(root, ["--config", str(path), "config", "check"])
    assert result.exit_code == exit_code
    return result


def cluster(bind_host, *, advertised="192.0.2.1", peer=""):
    peers = f"[{{id: node-2, address: '{peer}:9701'}}]" if peer else "[]"
    return (
        f"cluster: {{enabled: true, node_id: node-1, bind_addr: '{bind_host}:9700', "
        f"advertise_addr: '{advertised}:9700', peers: {peers}}}\n"
    )


HOSTS = {"0.0.0.0": True, "[::]": True, "192.0.2.1": True, "127.0.0.2": False, "[::1]": False}


@pytest.mark.parametrize(("host", "is_open"), HOSTS.items())
def test_a_raft_port_without_tls_is_named(tmp_path, host, is_open):
    said = check(tmp_path, cluster(host)).stderr
    assert (f"anybody who can reach {host}:9700 can take part" in said) == is_open


@pytest.fixture
def debian(monkeypatch):
    """The machine's own name is 127.0.1.1."""
    ips = {"own": "127.0.1.1", "localhost": "127.0.0.1", "other": "192.0.2.2"}

    def look_up(host, port, **options):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ips.get(host, host), 0))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (cluster("own", advertised="own"), "cluster.bind_addr"),
        (cluster("own", advertised="own", peer="other"), "cluster.bind_addr"),
        ("http: {listen: 'own:9700'}", "http.listen"),
        (
            "services: [{name: a, kind: reactor, listen: 'own:9700', token_file: token}]",
            "services[0].listen",
        ),
        (cluster("own", advertised="own", peer="own"), None),
        (cluster("0.0.0.0", advertised="own"), None),
        (cluster("localhost", advertised="localhost"), None),
        (cluster("other"), None),
    ],
)
def test_a_name_that_stands_for_loopback_is_refused(tmp_path, debian, text, key):
    write_token(tmp_path / "token")
    result = check(tmp_path, text, exit_code=0 if key is None else 2)
    assert (f"own in {key} is 127.0.1.1 on this machine" in result.stderr) == (key is not None)
