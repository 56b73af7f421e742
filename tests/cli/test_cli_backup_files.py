"""A service's `files:` in a backup, and what a restore says about the keys that it brings back."""

import json
import os
import pwd
import shutil
import tarfile
import time
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import click
import pyrage
import pytest
from attrs import evolve

from nefia.cli.framework import Setup
from nefia.cli.restore import _note_portal
from nefia.config.schema.top_level import tls_files
from nefia.raft.configuration import Configuration
from nefia.state.commands import PutStatement, SetLogRetention
from nefia.state.records import Statement
from nefia.tls.ca_rotation import KIND, RETIRED_CA_KEY, RotationPlan
from nefia.tls.certificates import CA_LIFETIME, make_ca
from nefia.tls.keystore import CA, CA_KEY, OPERATOR_KEY, OPERATOR_PIN
from nefia.tls.operator_key import new_files, require_key, require_pin
from nefia.tls.own_ca import key_of, load_ca, parse_certificate
from tests.cli.backups import Machine, state_of_three_days_ago
from tests.cli.backups import machine as machine
from tests.cli.backups import open_directory as open_directory
from tests.cli.fake_daemon import follower, run
from tests.hub.actions.office import PORTAL

pytestmark = pytest.mark.slow

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def site(machine: Machine) -> Path:
    """The directory that a second service has in its `files:`."""
    site = machine.root / "site"
    (site / "private").mkdir(parents=True)
    (site / "private").chmod(0o750)
    (site / "site.cfg").write_text("ours\n")
    (site / "private/site.pem").write_text("-----BEGIN PRIVATE KEY-----\n")
    (site / "private/site.pem").chmod(0o640)
    (site / "current").symlink_to("site.cfg")
    with (machine.etc / "nefia.yaml").open("a") as file:
        file.write(
            f"  - {{name: site, kind: command, run: [sleep, '9'], files: ['{site}'], "
            f"validate: [grep, ours, '{site}/site.cfg']}}\n"
        )
    return site


def tree(directory: Path) -> dict:
    found = {path: path.lstat() for path in directory.rglob("*")}
    return {
        path: (it.st_mode, it.st_uid, it.st_gid, path.is_file() and path.read_bytes())
        for path, it in found.items()
    }


def unpacked(machine: Machine, name: str) -> bytes:
    packed = pyrage.decrypt(machine.file.read_bytes(), [machine.identity])
    with tarfile.open(fileobj=BytesIO(packed)) as tar:
        return tar.extractfile(name).read()


@pytest.mark.release
@as_root
def test_files_come_back_with_owners_and_modes(machine: Machine, site: Path) -> None:
    shutil.chown(site / "private/site.pem", "daemon", "daemon")
    before = tree(site)
    machine.lose()
    assert json.loads(unpacked(machine, "manifest.json"))["format"] == 2
    assert unpacked(machine, f"services{site}/site.cfg") == b"ours\n"
    site.mkdir()
    for name in ("site.cfg", "sample.cfg"):
        (site / name).write_text("stock\n")
    assert f"replace this machine's: {site}" in machine.restore("--dry-run").stdout
    assert (site / "site.cfg").read_text() == "stock\n"
    restored = machine.restore("--yes")
    assert restored.exit_code == 0, restored.stderr
    assert "may not start" not in restored.stderr
    assert tree(site) == before
    assert f"{site}/private/site.pem" in restored.stdout.partition("come back:")[2]
    kept = machine.etc / ".push/before-restore"
    assert f"kept below {kept}" in restored.stderr
    assert [path.read_text() for path in kept.rglob("*.cfg")] == ["stock\n"] * 2
    assert kept.parent.stat().st_mode & 0o777 == 0o700


def test_a_backup_without_files_has_the_first_format(machine: Machine) -> None:
    machine.back_up()
    assert json.loads(unpacked(machine, "manifest.json"))["format"] == 1


@as_root
def test_an_unknown_owner_changes_nothing(
    machine: Machine, site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.chown(site / "site.cfg", "daemon")
    machine.lose()
    site.mkdir()
    (site / "site.cfg").write_text("stock\n")
    known = {"root": pwd.getpwnam("root")}
    monkeypatch.setattr("pwd.getpwnam", known.__getitem__)
    machine.refuses(lambda: machine.restore("--yes"), "daemon")


@pytest.mark.release
@as_root
def test_invalid_files_are_restored_with_a_warning(machine: Machine, site: Path) -> None:
    (site / "site.cfg").write_text("half an edit\n")
    machine.lose()
    restored = machine.restore("--yes")
    assert (restored.exit_code, "site may not start" in restored.stderr) == (0, True)
    assert (site / "site.cfg").read_text() == "half an edit\n"


def test_a_backup_names_the_files_that_it_lacks(machine: Machine, site: Path) -> None:
    shutil.rmtree(site)
    made = machine.back_up()
    assert made.exit_code == 0
    assert str(site) in made.stderr
    assert str(site) not in made.stdout


def keys_of(machine: Machine) -> dict[str, str | None]:
    shown = json.loads(machine.restore("--dry-run", "-o", "json").stdout)
    return {Path(each["file"]).name: each["replaced"] for each in shown["keys"]}


def test_a_restore_says_to_repeat_deletions_from_the_connection_log(machine: Machine) -> None:
    machine.back_up()
    assert "tunnel log erase" not in machine.restore("--dry-run").stdout
    driver = state_of_three_days_ago()
    driver.do(SetLogRetention(3_600_000))
    machine.store(driver.machine)
    machine.back_up()
    assert "Repeat each later nefia tunnel log erase" in machine.restore("--dry-run").stdout


@pytest.mark.parametrize(("host", "option"), [("vpn.example.com", " --passkey"), ("192.0.2.7", "")])
def test_a_restore_ends_with_a_login_that_the_portal_allows(host, option, capsys) -> None:
    portal = evolve(PORTAL, url=f"https://{host}")
    with click.Context(click.Command("restore"), obj=Setup()):
        _note_portal(SimpleNamespace(services=[portal]))
    assert capsys.readouterr().err.endswith(f"nefia portal login{option} NAME\n")


def test_a_restore_says_what_it_cannot_know(machine: Machine) -> None:
    machine.back_up()
    assert keys_of(machine) == {CA_KEY: None, OPERATOR_KEY: None}
    shown = machine.restore("--dry-run")
    assert "cannot know what was replaced or revoked" in shown.stdout
    assert "seems to have been replaced" not in shown.stderr


def test_keys_that_this_machine_has_replaced_are_named(machine: Machine, tmp_path: Path) -> None:
    machine.back_up()
    assert run("cert", "operator-key", "--replace").exit_code == 0
    (machine.etc / OPERATOR_KEY).unlink()
    (machine.etc / CA_KEY).rename(machine.etc / RETIRED_CA_KEY)
    keys = keys_of(machine)
    assert (OPERATOR_PIN in keys[OPERATOR_KEY], "retired" in keys[CA_KEY]) == (True, True)
    (machine.etc / RETIRED_CA_KEY).unlink()
    assert run("cert", "ca", "--directory", str(tmp_path / "new")).exit_code == 0
    shutil.copy(tmp_path / "new" / CA, machine.etc)
    assert "trusts another CA" in machine.restore("--dry-run").stderr


def test_variables_and_private_files_count_as_secrets(machine: Machine, site: Path) -> None:
    (site / "api.key").write_text("0123\n")
    (site / "api.key").chmod(0o600)
    (site / "private/token").write_text("0123\n")
    (site / "wg1.conf").write_text("[Interface]\nPrivateKey = 0123\n")
    config = machine.etc / "nefia.yaml"
    text = config.read_text().replace("name: app,", "name: app, env: {TOKEN: hunter2},")
    config.write_text(text)
    machine.back_up()
    files = "nefia.yaml", "api.key", "token", "wg1.conf", "site.pem"
    assert keys_of(machine) == dict.fromkeys((CA_KEY, OPERATOR_KEY, *files))
    config.write_text(text.replace("hunter2", "hunter3"))
    shown = machine.restore("--dry-run")
    assert f"{config} (env: app.TOKEN)" in shown.stdout
    assert "another value of app.TOKEN" in shown.stderr
    assert "hunter" not in shown.stdout + shown.stderr


@pytest.mark.release
@pytest.mark.parametrize("is_garbage", [False, True])
@pytest.mark.parametrize(("key", "public"), [(CA_KEY, CA), (OPERATOR_KEY, OPERATOR_PIN)])
def test_a_mismatched_key_counts_as_missing(
    machine: Machine, key: str, public: str, is_garbage: bool
) -> None:
    others = new_files() | {CA_KEY: make_ca("other", CA_LIFETIME, datetime.now(UTC)).key}
    (machine.etc / key).write_bytes(b"garbage" if is_garbage else others[key])
    assert f"warning: {machine.etc / key} is not" in machine.back_up().stderr
    lost = machine.lose()
    assert f"{machine.etc / key} is not" in machine.restore("--yes").stdout
    assert all(machine.files()[machine.etc / it] != lost[machine.etc / it] for it in (key, public))
    assert load_ca(tls_files(Setup().load().cluster))
    assert require_key(machine.etc).public_key() == require_pin(machine.etc)


@pytest.mark.release
def test_the_old_key_beside_a_ca_made_by_hand_is_dropped(machine: Machine, tmp_path: Path) -> None:
    other = ("--directory", str(tmp_path / "other"))
    assert run("cert", "ca", *other).exit_code == 0
    issue = ("cert", "issue", "--node", "node-1", *other, "--out", str(machine.etc), "--replace")
    assert run(*issue).exit_code == 0
    warned = machine.back_up().stderr
    assert "not a usable key of any CA" in warned
    assert "This node has no CA key" in warned
    machine.lose()
    assert CA_KEY not in keys_of(machine)
    restored = machine.restore("--yes")
    assert "counts as missing" in restored.stdout
    assert "copy the key here to use nefia cluster invite" in restored.stdout
    assert not (machine.etc / CA_KEY).exists()


def test_a_certificate_that_begins_far_ahead_is_named(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.lose()
    monkeypatch.setattr(Configuration, "not_before", lambda *_: int(time.time()) + 10**7)
    assert "No other node accepts it before" in machine.restore("--dry-run").stdout


def test_a_stopped_node_without_a_snapshot_says_what_to_do(machine: Machine) -> None:
    shutil.rmtree(machine.root / "state/cluster/snapshots")
    command = ("backup", str(machine.file), "--recipient", str(machine.identity.to_public()))
    machine.refuses(lambda: run(*command), "no snapshot", "Start it and run the command again")


def test_a_ca_that_was_being_replaced_is_named(machine: Machine) -> None:
    old = key_of(parse_certificate((machine.etc / CA).read_bytes()))
    plan = RotationPlan(ca="", ca_key="ab", replaces=[old], certificates={}, left_out={})
    driver = state_of_three_days_ago()
    driver.do(PutStatement.of(Statement(KIND, 1, 1, plan.encode(), bytes(64))))
    machine.store(driver.machine)
    machine.lose()
    assert "already replacing it" in keys_of(machine)[CA_KEY]


def test_a_backup_that_lacked_a_push_says_so(machine: Machine) -> None:
    machine.back_up(**follower(config_version={"cluster": 2, "node": 1}))
    assert "lacked the newest push" in machine.restore("--dry-run").stderr


def test_half_a_push_replaces_no_backup(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.back_up()
    monkeypatch.setattr("nefia.config.push.store.PushStore.is_interrupted", lambda _: True)
    refused = machine.back_up()
    assert "only a part of the newest push" in refused.stderr
    assert "may hold newer data" in refused.stderr


@pytest.mark.release
def test_what_a_directory_protected_stays_closed_in_an_open_one(machine: Machine, site) -> None:
    site.chmod(0o755)
    machine.root.chmod(0o700)
    machine.lose()
    machine.root.mkdir(exist_ok=True)
    machine.root.chmod(0o755)
    assert machine.restore("--yes").exit_code == 0
    assert site.stat().st_mode & 0o777 == 0o700
