"""Secrets and files count for drift, and only servers see their digests."""

import json

import pytest
import trio
from attrs import evolve

from nefia.base.errors import CannotServe, Permission
from nefia.config import edits, load
from nefia.node.monitors.config_drift import MANIFEST, SALT_BYTES, DigestsWanted
from nefia.node.settings import (
    KEY_NAME,
    FileDigest,
    Settings,
    config_digests,
    digest_of,
    file_digests,
)
from nefia.tls.keystore import OPERATOR_PIN, write_file
from nefia.tls.operator_key import new_files
from tests.config.pushed_files import code_in_tmp  # noqa: F401
from tests.node.configurations import configure
from tests.node.moving import run_on
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow

OWN = {
    "enabled": True,
    "node_id": "n1",
    "bind_addr": "127.0.0.1:7",
    "advertise_addr": "127.0.0.1:7",
}


@pytest.fixture
def etc(tmp_path):
    write_file(tmp_path / "etc/tokens.txt", b"t" * 40, 0o600)
    return tmp_path / "etc"


def config_in(etc, **keys):
    reactor = {"name": "r", "kind": "reactor", "listen": "127.0.0.1:8", "token_file": "tokens.txt"}
    command = {"name": "c", "kind": "command", "run": ["true"], "env": {"PIN": "1234"}} | keys
    (etc / "nefia.yaml").write_text(json.dumps({"cluster": OWN, "services": [reactor, command]}))
    return load(etc / "nefia.yaml", state_dir=str(etc.parent / "state"), environ={}, is_root=False)


def digests(etc, **keys):
    return config_digests(config_in(etc, **keys))


def drift(nodes, name):
    return nodes.up[name].node.drift_monitor.warning


@pytest.fixture
async def three(nodes, etc):
    """n3 is a witness."""
    nodes.witnesses = {"n3"}
    await nodes.form("n1", "n2", "n3")
    await trio.sleep(1)  # The reports to the newest member are retried.
    for name, process in nodes.up.items():
        process.node.drift_monitor._key = name.encode()
    await configure(nodes, n3=config_digests(evolve(config_in(etc), services=())))
    return nodes


async def test_a_removed_token_is_drift(three, etc):
    before = digests(etc)
    await configure(three, n1=before, n2=before)
    assert [drift(three, name) for name in three.up] == [None] * 3
    assert not any(each.drift for each in three.up["n3"].raft.eligibility.values())
    (etc / "tokens.txt").write_text("u" * 40)
    await configure(three, n1=digests(etc))
    for name in ("n1", "n2"):
        assert drift(three, name).keys == {"n2": f"{etc}/tokens.txt"}
        assert "run nefia config push" in str(drift(three, name))


async def test_another_variable_is_drift(three, etc):
    await configure(three, n1=digests(etc), n2=digests(etc, env={"PIN": "1235"}))
    assert drift(three, "n1").keys == {"n2": "services[1].env"}


@pytest.mark.release
async def test_no_guess_can_be_tested_but_by_a_server(three, etc):
    secret = {"run": ["true", "--pin=1234"], "check_http": "http://a/?pin=1234"}
    raw = digests(etc, **secret)
    await configure(three, n1=raw, n2=raw)
    keys = [f"services[1].{key}" for key in ("env", *secret)] + [f"{etc}/tokens.txt"]
    assert raw[keys[0]] == digest_of((("PIN", "1234"),))
    monitors = [three.up[name].node.drift_monitor for name in ("n1", "n2")]
    shown = (await three.ask("n1", "settings"))["settings"]
    assert not {raw[key] for key in keys} & {*shown.values()}
    assert monitors[0].digest != monitors[1].digest, "no function of the settings alone"

    async def ask(name, salt):
        asked = DigestsWanted(salt * SALT_BYTES)
        return (await three.up[name].node.calls.ask("n1", MANIFEST, asked, 1.0)).digests

    with pytest.raises(Permission, match="a witness may not send"):
        await ask("n3", b"a")
    one, other = await ask("n2", b"a"), await ask("n2", b"b")
    assert all(len({raw[key], one[key], other[key]}) == 3 for key in keys)


@pytest.mark.release
async def test_a_witness_knows_which_server_has_other_secrets(nodes, nursery, etc):
    nodes.witnesses = {"n4"}
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3", "n4")
    await run_on(services, "n1")
    await trio.sleep(1)
    await configure(nodes, n1=digests(etc), n2=digests(etc, env={"PIN": "0"}), n3=digests(etc))
    judged = nodes.up["n4"].raft.eligibility
    assert [judged[name].drift for name in ("n1", "n2", "n3")] == ["", "services[1].env", ""]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("place", "is_listed", "push_helps"),
    [("etc", False, True), ("bin", False, False), ("bin", True, True)],
)
@pytest.mark.usefixtures("code_in_tmp")
async def test_a_push_is_advised_for_the_scripts_that_it_copies(
    three, etc, place, is_listed, push_helps
):
    script = etc.parent / place / "up.sh"
    for name in ("n1", "n2"):
        write_file(script, f"#!/bin/sh\n# {name}\n".encode(), 0o755)
        found = digests(etc, run=[str(script)], files=[str(script)] * is_listed)
        await configure(three, **{name: found})
    said = str(drift(three, "n2"))
    assert ("run nefia config push" in said) == push_helps
    assert (f"make {script} equal, copy" in said) != push_helps
    assert "restart" not in said


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("change", ["content", "mode", "one more"])
async def test_a_directory_of_a_unit_counts(three, etc, change):
    directory = etc.parent / "haproxy"
    write_file(directory / "a.cfg", b"a", 0o644)
    await configure(three, n1=digests(etc, files=[str(directory)]))
    name = "b.cfg" if change == "one more" else "a.cfg"
    content, mode = b"b" if change == "content" else b"a", 0o600 if change == "mode" else 0o644
    write_file(directory / name, content, mode)
    await configure(three, n2=digests(etc, files=[str(directory)]))
    assert drift(three, "n2").keys == {"n2": str(directory)}


async def test_a_flag_that_only_one_node_has_is_no_drift(three, etc):
    keys = {"can_run": ["test", "-e", str(etc / "ready")]}
    await configure(three, n1=digests(etc, **keys))
    (etc / "ready").touch()
    await configure(three, n2=digests(etc, **keys))
    assert drift(three, "n2") is None


async def test_differing_operator_keys_are_named_and_move_nothing(three, etc):
    config = config_in(etc)
    config = evolve(config, services=(), cluster=evolve(config.cluster, tls_enabled=True))

    async def pin(name, content):
        (etc / OPERATOR_PIN).unlink(missing_ok=True)
        if content:
            (etc / OPERATOR_PIN).write_bytes(content)
        three.up[name].node.drift_monitor.update_files(file_digests(config))
        await trio.sleep(0.1)

    await configure(three, n1=config_digests(config), n2=config_digests(config))
    right = new_files()[OPERATOR_PIN]
    for name, content in (("n1", right), ("n2", new_files()[OPERATOR_PIN]), ("n3", None)):
        await pin(name, content)
    for name in ("n1", "n2"):
        assert "(one on n1; another on n2; none on n3)" in three.up[name].node.status().warning
    assert not any(each.drift for each in three.up["n1"].raft.eligibility.values())
    await pin("n2", right.replace(b"\n", b"\r\n"))
    await pin("n3", right)
    assert not three.up["n1"].node.status().warning


def test_the_key_of_the_stamp_is_private_and_outlives_the_daemon(etc):
    """Otherwise a restart would count as a new configuration, on which failures are forgotten."""
    config = config_in(etc)
    key, path = Settings.of(config).digest_key, config.state_dir / KEY_NAME
    assert Settings.of(config).digest_key == key
    assert path.stat().st_mode & 0o777 == 0o600
    path.unlink()
    assert Settings.of(config).digest_key != key


@pytest.mark.release
async def test_an_edit_of_a_units_configuration_is_drift_and_stops_a_switchover(three, etc):
    def edited(exact, plain):
        found = {f"/etc/knot{edits.EXAMINED}": FileDigest("")}
        found[f"/etc/knot/knot.conf{edits.EXACT}"] = FileDigest(exact)
        found[f"/etc/knot/knot.conf{edits.PLAIN}"] = FileDigest(plain)
        for each in found.values():
            each.is_pushed = False
            each.is_code = True
        return digests(etc) | found

    await configure(three, n1=edited("a", "equal"), n2=edited("b", "equal"))
    assert drift(three, "n1") is None

    await configure(three, n1=edited("a", "other"))
    assert drift(three, "n1").unpushed == ("/etc/knot/knot.conf",)
    assert not drift(three, "n1").push_helps
    assert await three.up["n2"].node.drift_monitor.other_files_on("n1") == ["/etc/knot/knot.conf"]
    with pytest.raises(CannotServe, match=r"/etc/knot/knot\.conf"):
        await three.ask("n1", "transfer_leader", to="n2")
