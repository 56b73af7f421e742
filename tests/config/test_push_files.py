"""The files that a push carries, where it may write them, and how it shows them."""

import grp
import json
import os
from pathlib import Path

import pytest

from nefia.base.errors import Conflict, InvalidConfiguration, Permission, TooLarge
from nefia.config import load
from nefia.config.push import bundle
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan, current
from nefia.config.push.store import PushStore, Version
from nefia.config.service_files import MAX_SCRIPT_BYTES, File, files_of
from nefia.daemon.startup import finish_push
from nefia.tls.keystore import CA_KEY, KEY, MODES
from tests.config.pushed_files import open_directory as open_directory

KEYS = [f"{letter * 42}A=" for letter in "abcd"]


def node(directory, *services, **keys):
    directory.mkdir(exist_ok=True)
    (directory / "state").mkdir(mode=0o700, exist_ok=True)
    path = directory / "nefia.yaml"
    path.write_text(json.dumps({"services": services, **keys}))
    return load(path, state_dir=str(directory / "state"), environ={}, is_root=False)


def command(*words, **keys):
    return {"name": "job", "kind": "command", "run": [*map(str, words)], **keys}


def test_the_files_that_services_name_are_carried(tmp_path):
    etc = tmp_path / "etc"
    names = ("run.sh", "app.cfg", "env.cfg", "token", "unnamed", KEY, CA_KEY, "../outside.sh")
    node(etc)
    for name in names:
        (etc / name).write_text(f"{name} " * 10 if name != "token" else "t" * 40)
        (etc / name).chmod(0o600)
    (etc / "link").symlink_to(etc / KEY)
    words = [
        f"--config={etc}/app.cfg",
        etc / KEY,
        etc / "link",
        etc / "nefia.yaml",
        etc / "../outside.sh",
    ]
    (etc / "program").write_bytes(b"\x7fELF")
    (etc / "data").write_bytes(bytes(MAX_SCRIPT_BYTES + 1))
    words += [etc / "program", etc / "data"]
    job = command("sh", etc / "run.sh", *words, env={"FILE": f"{etc}/env.cfg"})
    config = node(etc, job, {"name": "r", "kind": "reactor", "token_file": "token"})
    assert {path.name for path in files_of(config)} == set(names[:4])
    assert pack(config, b"salt") == pack(config, b"salt") != pack(config, b"other")

    (etc / "app.cfg").write_text("certificate\n" + (etc / CA_KEY).read_text())
    with pytest.raises(InvalidConfiguration, match=f"app.cfg holds the key of .*{CA_KEY}"):
        pack(config, b"")


def test_a_bundle_has_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(bundle, "MAX_BUNDLE_BYTES", 1024)
    (tmp_path / "big").write_bytes(bytes(1024))
    with pytest.raises(TooLarge, match="larger than"):
        pack(node(tmp_path, command(tmp_path / "big")), b"")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root checks who else can write")
def test_root_does_not_sign_a_file_that_others_can_change(tmp_path):
    (tmp_path / "app.cfg").touch()
    (tmp_path / "app.cfg").chmod(0o666)
    with pytest.raises(InvalidConfiguration, match="may be written by others"):
        pack(node(tmp_path, command("true", tmp_path / "app.cfg")), b"")


@pytest.mark.parametrize(
    "name",
    [*MODES, "nefia.yaml", "../x", "out/x", "key-link", ".push/installed.json", "state/x", "state"],
)
def test_even_a_signed_bundle_writes_only_services_files(tmp_path, name):
    etc = tmp_path / "etc"
    config = node(etc)
    (etc / "out").symlink_to(tmp_path)
    (etc / "key-link").symlink_to(etc / KEY)
    sent = Bundle(b"", "/there", "", {f"/there/{name}": File(b"new", 0o644)})
    with pytest.raises(Permission, match=r"outside|this node alone|not a regular"):
        PushPlan.of(config, sent).writes(config)


def test_a_plan_is_validated_with_its_files_before_they_exist(tmp_path):
    config = node(tmp_path)
    services = "services:\n- {name: r, kind: reactor, token_file: tokens/a}\n"
    services += "- {name: job, kind: command, run: [/there/job.sh]}\n"

    def plan(token):
        files = {"/there/tokens/a": File(token, 0o600), "/there/job.sh": File(b"", 0o4777)}
        return PushPlan.of(config, Bundle(b"", "/there", services, files))

    assert plan(b"t" * 40).validate(config)[1] == []
    assert plan(b"").writes(config)[tmp_path / "job.sh"].mode == 0o755
    with pytest.raises(InvalidConfiguration, match=f"token_file: {tmp_path}/tokens/a"):
        plan(b"").validate(config)
    assert {path.name for path in tmp_path.rglob("*")} == {"nefia.yaml", "state"}


@pytest.mark.parametrize(("sent", "own", "written"), [(0o644, 0o644, 0o640), (0o600, 0o640, 0o640)])
def test_nefia_yaml_stays_closed_to_others_and_open_to_its_group(
    open_directory, sent, own, written
):
    sender = node(open_directory / "a", command("true", env={"PASSWORD": "secret"}))
    receiver = node(open_directory / "b")
    sender.path.chmod(sent)
    receiver.path.chmod(own)
    plan = PushPlan.of(receiver, Bundle.decode(pack(sender, b"")))
    assert plan.writes(receiver)[receiver.path].mode == written


@pytest.mark.parametrize(("directory", "copied"), [(0o755, 0o644), (0o750, 0o640), (0o700, 0o600)])
def test_a_copy_is_as_private_as_its_directory(open_directory, directory, copied):
    path = open_directory / "secrets/app.cfg"
    File(b"secret", 0o644).write(path)
    path.parent.chmod(directory)
    assert File.read(path).mode == copied
    assert current(path, File(b"secret", 0o644)).mode == 0o644, "it need not be written again"


@pytest.mark.skipif(os.geteuid() != 0, reason="gives a file to another group")
def test_a_copy_keeps_its_group(open_directory):
    file = File(b"secret", 0o640, grp.getgrgid(1).gr_name)
    file.write(open_directory / "a")
    assert File.read(open_directory / "a") == file


def test_a_witness_needs_no_files_or_programs_of_services(tmp_path):
    tunnel = {"name": "wg0", "kind": "wireguard", "config": "wg0.conf"}
    assert node(tmp_path, tunnel, cluster={"enabled": False, "may_lead": False}).services
    with pytest.raises(InvalidConfiguration, match="cannot be used"):
        node(tmp_path, tunnel)


class Crash(BaseException):
    pass


def test_a_crash_at_any_point_leaves_all_files_of_one_version(tmp_path, monkeypatch):
    found = set()
    for crash_at in range(100):
        directory = tmp_path / str(crash_at)
        directory.mkdir()
        paths = [directory / "nefia.yaml", directory / "a.sh"]
        for path in paths:
            path.write_text("0")
        store, calls = PushStore(paths[0]), iter(range(100))

        def sync(_, calls=calls, crash_at=crash_at):
            if next(calls) == crash_at:
                raise Crash

        monkeypatch.setattr(os, "fsync", sync)
        try:
            store.install(Version(1, b"d"), dict.fromkeys(paths, File(b"1", 0o600)))
        except Crash:
            finish_push(paths[0])
            found.add(version := store.installed().number)
            assert [path.read_text() for path in paths] == [str(version)] * 2
        else:
            break
    assert found == {0, 1}


def test_a_write_that_fails_changes_no_file(tmp_path):
    first = tmp_path / "a"
    first.write_text("old")
    store = PushStore(tmp_path / "nefia.yaml")
    with pytest.raises(Permission, match="cannot be written"):
        store.install(Version(1, b"d"), dict.fromkeys((first, first / "b"), File(b"new", 0o600)))
    assert (first.read_text(), store.installed()) == ("old", Version())
    assert not [*tmp_path.glob(".*.push")]


@pytest.mark.parametrize(
    ("source", "conf", "warns"),
    [
        ("a", b"ListenPort=1\nMTU=1400", False),
        ("b", b"ListenPort=1", True),
        ("a", b"ListenPort=2", True),
    ],
)
def test_a_change_that_strands_a_hubs_clients_is_pointed_out(source, conf, warns):
    def plan(source, conf):
        tunnel = {"name": "wg0", "kind": "wireguard", "config": "/wg0.conf", "source": source}
        return PushPlan(json.dumps({"services": [tunnel]}), {Path("/wg0.conf"): File(conf, 0o600)})

    shown = describe(plan("a", b"ListenPort = 1"), plan(source, conf))
    assert ("clients need new files" in shown[0]) is warns


@pytest.mark.parametrize(
    ("listens", "endpoint", "warns"),
    [(2, "vpn:443", True), (1, "vpn:443", False), (443, "vpn:443", False), (2, "vpn:2", False)],
)
def test_a_port_that_changes_without_the_endpoint_is_pointed_out(listens, endpoint, warns):
    def plan(listens, endpoint):
        tunnel = {"name": "wg0", "kind": "wireguard", "config": "/wg0.conf", "endpoint": endpoint}
        file = File(b"ListenPort = %d" % listens, 0o600)
        return PushPlan(json.dumps({"services": [tunnel]}), {Path("/wg0.conf"): file})

    shown = describe(plan(1, "vpn:443"), plan(listens, endpoint))
    assert any("its endpoint keeps the port 443" in line for line in shown) is warns


@pytest.mark.parametrize(
    ("names", "warns"), [(["vpn"], True), (["wg0"], False), (["wg0", "vpn"], False), ([], False)]
)
def test_a_renamed_tunnel_is_said_to_lose_its_access_rules(names, warns):
    def plan(names):
        tunnels = [{"name": name, "kind": "wireguard", "config": "/wg0.conf"} for name in names]
        return PushPlan(json.dumps({"services": tunnels}), {})

    shown = describe(plan(["wg0"]), plan(names))
    assert any("vpn does not get the access rules" in line for line in shown) is warns


def test_the_changes_show_no_secrets():
    tunnel = {"name": "wg0", "kind": "wireguard", "config": "/etc/wireguard/wg0.conf"}
    alert = {"action": "alert", "webhook": "https://h/SECRET", "headers": {"X": "SECRET"}}
    alert["payload"] = {"routing_key": "SECRET"}
    services = [
        tunnel,
        command("app", "--password", "SECRET", "--token=SECRET", env={"A": "SECRET"})
        | {"check_http": "http://h/up?k=SECRET"},
        {"name": "r", "kind": "reactor", "rules": [{"name": "a", "do": [alert]}]},
    ]
    hub = f"PrivateKey = {KEYS[0]}\nListenPort = 1\n"
    peer = f"PublicKey = {KEYS[1]}\npresharedkey={KEYS[2]}\n# client {KEYS[3]}\n"
    conf = Path(tunnel["config"])
    before = PushPlan(
        json.dumps({"services": [tunnel, {"name": "gone"}]}),
        {conf: File(b"PrivateKey = SECRET\n", 0o600)},
    )
    files = {
        conf: File((hub + peer).encode(), 0o600),
        Path("/token"): File(b"SECRET", 0o600),
        Path("/run.sh"): File(
            b"curl -H 'Authorization: Bearer SECRET' ftp://u:SECRET@h \x1b", 0o755
        ),
    }
    shown = describe(before, PushPlan(json.dumps({"services": services}), files))
    for secret in ("SECRET", "\x1b", KEYS[0], *KEYS[2:]):
        assert secret not in "\n".join(shown)
    assert {
        "service gone: removed",
        "service job: added",
        '  + run: ["app", "--password", "(hidden)", "--token=(hidden)"]',
        "  + env.A: (hidden)",
        "  + ListenPort = 1",
        f"  + PublicKey = {KEYS[1]}",
        "file /token: added (content hidden)",
    } <= set(shown)


def test_a_new_tunnel_does_not_replace_the_file_of_the_machines_own(tmp_path):
    config, path = node(tmp_path), tmp_path / "wg1.conf"
    own, hub = (f"[Interface]\nPrivateKey = {key}\n".encode() for key in KEYS[:2])
    plan = PushPlan(config.path.read_text(), {path: File(hub, 0o600)})
    path.write_bytes(own)
    with pytest.raises(Conflict, match="not one of this node's services"):
        plan.writes(config)
    assert path in plan.writes(node(tmp_path, command("cat", path)))
    path.write_bytes(hub + b"# It is left from an earlier push.")
    assert path in plan.writes(config)
