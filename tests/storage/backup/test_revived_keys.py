"""A restore lists the secrets that it brings back, and warns of those that were replaced since."""

import os
from datetime import UTC, datetime, timedelta

import pytest
from attrs import evolve

from nefia.config.files.sets import Entry, FileSet
from nefia.state.records import Statement
from nefia.storage.backup.archive import ArchivedFile
from nefia.storage.backup.revived_keys import RevivedKey, revived_keys
from nefia.storage.snapshot.backup import summarize
from nefia.tls import ca_rotation, certificates
from nefia.tls.keystore import CA_KEY, OPERATOR_KEY, OPERATOR_PIN
from nefia.tls.own_ca import key_of
from tests.storage.backup.samples import backup_of, snapshot_file, tls_files

CA, OTHER_CA = (certificates.make_ca(name, timedelta(days=9), datetime.now(UTC)) for name in "ab")
ENV = """\
services:
  - name: app
    kind: command
    command: [/bin/true]
    env: {TOKEN: %s, LEVEL: %s}
  - name: other
    kind: command
    command: [/bin/true]
"""


def private(content=b"s3cret\n"):
    return ArchivedFile(content, 0o600)


def revived(backup, written=None):
    return revived_keys(backup, summarize(backup.snapshot), written or backup.files)


def warnings(backup):
    return {each.file.name: each.replaced for each in revived(backup)}


@pytest.mark.parametrize(
    ("content", "mode", "is_secret"),
    [
        (b"token", 0o640, True),
        (b"text", 0o644, False),
        (b"#!/bin/sh", 0o700, False),
        (b"-----BEGIN PRIVATE KEY-----", 0o644, True),
        (b"[Interface]\n  privatekey = x", 0o644, True),
        (b"[Peer]\nPresharedKey=x", 0o755, True),
        (b"[Peer]\nPublicKey = x", 0o644, False),
    ],
)
def test_a_file_is_a_secret_by_its_mode_or_by_a_key_in_it(tmp_path, content, mode, is_secret):
    backup = backup_of(tmp_path, {"file": ArchivedFile(content, mode)})
    assert revived(backup) == ([RevivedKey(tmp_path / "file", None)] if is_secret else [])


@pytest.mark.parametrize("cert", ["node.pem", "node-key.pem"])
def test_certificates_the_pin_and_nefia_yaml_are_no_secrets(tmp_path, cert):
    names = (cert, "node-key.pem", "ca.pem", OPERATOR_PIN)
    files = dict.fromkeys(names, private()) | {"nefia.yaml": private(b"services: []\n")}
    backup = backup_of(tmp_path, files, tls_files=tls_files(tmp_path, cert))
    assert list(map(str, revived(backup))) == [str(tmp_path / "node-key.pem")]


def test_a_key_that_the_restore_has_made_is_not_revived(tmp_path):
    backup = backup_of(tmp_path, {"key": private()})
    assert revived(backup, {tmp_path / "key": private(b"new")}) == []


def test_of_a_services_files_the_private_ones_and_the_keys_are_secrets(tmp_path):
    entries = {
        "page": Entry("file", b"text", 0o644, "root", "root"),
        "token": Entry("file", b"text", 0o640, "root", "root"),
        "open-key": Entry("file", CA.key, 0o644, "root", "root"),
        "closed": Entry("directory", b"", 0o700, "root", "root"),
    }
    site = FileSet("web", (str(tmp_path),), {str(tmp_path / k): v for k, v in entries.items()})
    backup = evolve(backup_of(tmp_path, {}), file_sets=(site,))
    assert warnings(backup) == {"token": None, "open-key": None}


@pytest.mark.parametrize(
    ("service", "secret"),
    [
        ("kind: command, run: [/bin/true], env_file: {}/variables", "variables"),
        ("kind: compose, accept_local_data: [], file: {}/compose.yaml", ".env"),
    ],
)
def test_a_services_environment_file_is_a_secret_whatever_its_mode(tmp_path, service, secret):
    public = Entry("file", b"A=1", 0o644, "root", "root")
    entries = {str(tmp_path / name): public for name in ("variables", "compose.yaml", ".env")}
    config = f"services: [{{name: web, {service.format(tmp_path)}}}]\n"
    backup = backup_of(tmp_path, {"nefia.yaml": ArchivedFile(config.encode(), 0o644)})
    backup = evolve(backup, file_sets=(FileSet("web", (str(tmp_path),), entries),))
    assert warnings(backup) == {secret: None}


@pytest.mark.parametrize(
    ("local", "warning"),
    [
        (b"s3cret\n", None),
        ("s3cret\r\n".encode("utf-16"), None),
        (b"newer\n", "this machine has another version of it"),
    ],
)
def test_a_secret_is_compared_with_the_one_on_this_machine(tmp_path, local, warning):
    (tmp_path / "token").write_bytes(local)
    assert warnings(backup_of(tmp_path, {"token": private()})) == {"token": warning}


def test_a_pipe_in_the_place_of_a_secret_is_not_read(tmp_path):
    os.mkfifo(tmp_path / "token")
    assert warnings(backup_of(tmp_path, {"token": private()})) == {"token": None}


@pytest.mark.parametrize("local", ["pin\n", "newer pin\n"])
def test_another_pin_speaks_against_the_operator_key_alone(tmp_path, local):
    (tmp_path / OPERATOR_PIN).write_text(local)
    files = {OPERATOR_KEY: private(), OPERATOR_PIN: private(b"pin\n"), "token": private()}
    warning = f"{tmp_path / OPERATOR_PIN} on this machine pins another key"
    assert warnings(backup_of(tmp_path, files)) == {
        OPERATOR_KEY: warning if "newer" in local else None,
        "token": None,
    }


def with_ca_key(directory, key=CA.key):
    return backup_of(directory, {CA_KEY: private(key)}, tls_files=tls_files(directory))


@pytest.mark.parametrize(
    ("name", "content", "warning"),
    [
        ("ca.pem", OTHER_CA.certificate + CA.certificate, None),
        ("ca.pem", b"garbage", None),
        ("ca.pem", OTHER_CA.certificate, "{}/ca.pem on this machine trusts another CA"),
        (f"{CA_KEY}.retired", OTHER_CA.key, None),
        (f"{CA_KEY}.retired", CA.key, "nefia cert rotate-ca has retired it on this machine"),
    ],
    ids=["trusted", "unreadable", "not trusted", "another is retired", "retired"],
)
def test_this_machine_may_know_that_the_ca_was_replaced(tmp_path, name, content, warning):
    (tmp_path / name).write_bytes(content)
    assert warnings(with_ca_key(tmp_path)) == {CA_KEY: warning and warning.format(tmp_path)}


@pytest.mark.parametrize("replaced", [CA, OTHER_CA], ids=["this CA", "another CA"])
def test_the_backup_may_know_that_its_ca_was_being_replaced(tmp_path, replaced):
    fingerprint = key_of(certificates.parse_certificates(replaced.certificate)[0])
    plan = ca_rotation.RotationPlan(
        ca="", ca_key="", replaces=[fingerprint], certificates={}, left_out={}
    )
    statement = Statement(ca_rotation.KIND, 1, 1_790_000_000, plan.encode(), bytes(64))
    [warning] = warnings(evolve(with_ca_key(tmp_path), snapshot=snapshot_file(statement))).values()
    expected = "nefia cert rotate-ca was already replacing it when the backup was made"
    assert warning == (expected if replaced is CA else None)


@pytest.mark.parametrize(
    ("local", "changed"),
    [
        (None, None),
        ((ENV % ("a", "b")).encode(), None),
        (b"services: [", None),
        (b"caf\xe9", None),
        ((ENV % ("new", "b")).encode(), "app.TOKEN"),
        ((ENV % ("new", "new")).encode(), "app.TOKEN, app.LEVEL"),
    ],
    ids=["missing", "equal", "no YAML", "no text", "one changed", "both changed"],
)
def test_variables_are_listed_by_name_and_compared_with_this_machines(tmp_path, local, changed):
    path = tmp_path / "nefia.yaml"
    if local:
        path.write_bytes(local)
    [found] = revived(backup_of(tmp_path, {path.name: private((ENV % ("a", "b")).encode())}))
    assert str(found) == f"{path} (env: app.TOKEN app.LEVEL)"
    assert found.replaced == (changed and f"this machine has another value of {changed}")
