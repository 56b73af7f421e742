"""`nefia backup` and `nefia restore`, on real files. A fake daemon supplies the snapshot."""

import hashlib
import json
import os
import shutil
import socket
import tarfile
import tempfile
import threading
import time
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from io import BytesIO
from pathlib import Path
from random import Random

import pyrage
import pytest
import trio
from attrs import evolve
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from nefia.base.errors import DiskFailed, NoLeader, NotInitialized, RecoveryRefused
from nefia.cli.framework import Setup
from nefia.raft.timing import epoch_of
from nefia.storage import startup
from nefia.storage.backup import archive
from nefia.storage.file_store import open_store
from nefia.tls.certificates import make_ca
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, OPERATOR_KEY, OPERATOR_PIN
from tests.cli.backups import REVOKED, Machine, state_of_three_days_ago
from tests.cli.backups import machine as machine
from tests.cli.backups import open_directory as open_directory
from tests.cli.fake_daemon import FakeDaemon, follower, run
from tests.state.state_driver import DAY_MS
from tests.tls.chains import Chain, Shape

pytestmark = pytest.mark.slow


def loaded():
    """Return the identity, the log and the state with which the daemon would start."""

    async def load():
        config = Setup().load()
        store = await open_store(config.data_dir, config.node_id)
        try:
            return store.identity, *(await startup.restore(store, Random()))[1:]
        finally:
            await store.close()

    return trio.run(load)


@pytest.mark.release
def test_a_lost_node_is_restored(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    then_ns = time.time_ns() - 3 * DAY_MS * 1_000_000
    with monkeypatch.context() as patch:
        patch.setattr("time.time_ns", lambda: then_ns)
        lost = machine.lose()
    assert machine.file.stat().st_mode & 0o777 == 0o600
    assert b"PRIVATE KEY" not in machine.file.read_bytes()
    restored = machine.restore("--yes")
    assert restored.exit_code == 0, restored.stderr
    assert "Z (3 days ago).\n" in restored.stdout
    assert "tunnels' files: laptop.\n" in restored.stdout
    assert "expired since, and are dropped: visitor.\n" in restored.stdout
    assert "the backup's rights apply" in restored.stdout
    assert "Members that are dropped: node-2.\n" in restored.stdout

    found = machine.files()
    for name in (CA, CA_KEY, OPERATOR_KEY, OPERATOR_PIN, "bin/app.sh"):
        assert found[machine.etc / name] == lost[machine.etc / name]
    assert found[machine.etc / KEY] != lost[machine.etc / KEY]
    assert (machine.etc / "nefia.yaml").read_text().startswith("# The hub in rack 7.\n")
    assert Setup().load().cluster.peers == ()

    identity, log, state = loaded()
    assert identity.cluster_id not in ("", "old-cluster")
    assert (epoch_of(log.last_term), log.configuration.voters) == (1, {"node-1"})
    assert log.configuration.revoked_keys == (REVOKED,)
    assert state.get_task("1").payload == b"1"
    peers = {peer.name: peer.state(state.time_ms) for peer in state.tunnels.table.records.values()}
    assert peers == {"laptop": "active", "visitor": "expired"}


@pytest.mark.release
def test_nefia_yaml_comes_back_private(machine: Machine) -> None:
    (machine.etc / "nefia.yaml").chmod(0o644)
    machine.lose()
    assert machine.restore("--yes").exit_code == 0
    assert (machine.etc / "nefia.yaml").stat().st_mode & 0o777 == 0o600


@pytest.mark.release
def test_with_a_passphrase(machine: Machine, tmp_path: Path) -> None:
    secret = tmp_path / "passphrase"
    secret.write_bytes("\N{ZERO WIDTH NO-BREAK SPACE}naïve words \r\n".encode())
    machine.lose("--passphrase-file", str(secret))
    command = ("restore", str(machine.file), "--yes")
    machine.refuses(lambda: run(*command), "stdin is not a terminal", "--passphrase-file")
    machine.refuses(machine.restore, "has a passphrase")
    command += ("--passphrase-file", str(secret))
    secret.write_text("naïve words")
    machine.refuses(lambda: run(*command), "the passphrase does not open")
    secret.write_text("naïve words ")
    assert run(*command).exit_code == 0


def test_with_an_ssh_key(machine: Machine, tmp_path: Path) -> None:
    ssh, pem = Ed25519PrivateKey.generate(), serialization.Encoding.PEM
    public = ssh.public_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    machine.lose("--recipient", f"{public.decode()} root@laptop\n")
    machine.refuses(machine.restore, "the key does not open")
    command = ("restore", str(machine.file), "--yes")
    machine.refuses(lambda: run(*command), "add --identity")
    command += ("--identity", str(tmp_path / "id"))
    locked = serialization.BestAvailableEncryption(b"x")
    (tmp_path / "id").write_bytes(ssh.private_bytes(pem, serialization.PrivateFormat.PKCS8, locked))
    machine.refuses(lambda: run(*command), "holds no age key")
    plain = serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
    (tmp_path / "id").write_bytes(ssh.private_bytes(pem, *plain))
    digest = hashlib.sha256(machine.file.read_bytes()).hexdigest()
    assert run(*command, "--sha256", digest).exit_code == 0


def test_a_corrupt_file_changes_nothing(machine: Machine) -> None:
    machine.lose()
    whole = machine.file.read_bytes()
    flipped = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in (3, 30, 130, 900)]
    for content in (b"", whole[:25], whole[:-1], whole + b"\n", *flipped):
        machine.file.write_bytes(content)
        machine.refuses(lambda: machine.restore("--yes"), "corrupt" if content else "is empty")


def test_other_archives_are_refused(machine: Machine) -> None:
    machine.lose()
    plain = pyrage.decrypt(machine.file.read_bytes(), [machine.identity])
    backup = archive.unpack(BytesIO(plain), "")
    outside = {machine.etc / "../escaped": archive.ArchivedFile(b"", 0o600)}

    def packed_with(**changes) -> bytes:
        return archive.pack(evolve(backup, **changes), 0)(archive.MAX_BYTES)

    for packed, words in (
        (b"a letter", "is not a backup of nefia"),
        (packed_with(files={}), "is not a backup of nefia"),
        (packed_with(files=backup.files | outside), "is not a backup of nefia"),
        (packed_with(snapshot=backup.snapshot[:-1]), "snapshot is corrupt"),
        (packed_with(manifest=evolve(backup.manifest, format=3)), "format 3"),
    ):
        machine.file.write_bytes(pyrage.encrypt(packed, [machine.identity.to_public()]))
        machine.refuses(lambda: machine.restore("--yes"), words)


def test_the_archive_has_a_snapshot_for_other_tools(machine: Machine, tmp_path: Path) -> None:
    machine.back_up()
    packed = pyrage.decrypt(machine.file.read_bytes(), [machine.identity])
    with tarfile.open(fileobj=BytesIO(packed)) as tar:
        (tmp_path / "snapshot").write_bytes(tar.extractfile("snapshot").read())
    shown = json.loads(run("snapshot", "inspect", str(tmp_path / "snapshot"), "-o", "json").stdout)
    assert shown["cluster_id"] == "old-cluster"


@pytest.mark.release
def test_the_operator_confirms(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.lose()
    machine.refuses(machine.restore, "needs confirmation", "Add --yes")
    monkeypatch.setattr("os.isatty", lambda _: True)
    machine.refuses(lambda: machine.restore(stdin="\n"), "Are all old nodes off", "not confirmed")
    assert machine.restore(stdin="y\n").exit_code == 0


def test_an_old_node_that_answers_prevents_it(machine: Machine) -> None:
    machine.lose()
    with socket.create_server(("127.0.0.1", machine.other_port)):
        machine.refuses(lambda: machine.restore("--yes"), "node-2 is not off")


def test_an_old_node_whose_name_does_not_resolve_may_still_run(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = socket.getaddrinfo

    def without_name_server(host, port, *_, **__):
        return real(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr("socket.getaddrinfo", without_name_server)
    machine.other_host = "node-2.invalid"
    machine.store(state_of_three_days_ago().machine)
    machine.lose()
    restored = machine.restore("--yes")
    assert restored.exit_code == 0, restored.stderr
    assert "warning: node-2 may still run" in restored.stderr
    assert "node-1 may still run" not in restored.stderr


@pytest.mark.release
def test_nothing_is_overwritten(machine: Machine) -> None:
    machine.back_up()
    before = machine.files()
    assert "The backup is valid" in machine.restore("--dry-run").stdout
    assert machine.files() == before
    machine.refuses(lambda: machine.restore("--yes"), "would overwrite", CERT, "nefia.yaml")
    shutil.rmtree(machine.etc)
    machine.refuses(lambda: machine.restore("--yes"), "state/cluster is not empty")
    shutil.rmtree(machine.root / "state/cluster")
    (machine.root / "state/admin.sock").unlink()
    with FakeDaemon(machine.root / "state", status={}):
        machine.refuses(lambda: machine.restore("--yes"), "the daemon is running")


@pytest.mark.release
def test_a_failure_at_the_end_is_undone(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    async def full(*_: object) -> None:
        raise DiskFailed("No room left", full=True, changed=False)

    machine.lose()
    with monkeypatch.context() as patch:
        patch.setattr("nefia.storage.file_store.FileStore.write", full)
        machine.refuses(lambda: machine.restore("--yes"), "No room left")
    assert machine.restore("--yes").exit_code == 0


class Killed(BaseException):
    """Ends a command that cleans nothing up, as SIGKILL would."""


class NoCleanup(ExitStack):
    def __exit__(self, *_) -> bool:
        return False


@pytest.mark.release
def test_a_killed_restore_can_be_repeated(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each run is killed one sync later than the run before, on the leftovers of all of them."""
    (machine.etc / CA_KEY).unlink()  # So each run makes other keys.
    machine.lose()
    syncs_left, refused_starts = 0, 0

    def fsync(_: int) -> None:
        nonlocal syncs_left
        syncs_left -= 1
        if syncs_left == 0 and threading.current_thread() is threading.main_thread():
            raise Killed

    async def killed(*_: object) -> None:
        raise Killed

    monkeypatch.setattr("nefia.cli.restore.ExitStack", NoCleanup)
    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", fsync)
        patch.setattr("nefia.storage.file_store.FileStore.write", killed)
        for syncs in range(1, 26):
            syncs_left = syncs
            with pytest.raises((Killed, BaseExceptionGroup)):
                machine.restore("--yes")
            if (machine.root / "state/cluster/snapshots").exists():
                with pytest.raises(RecoveryRefused, match="nefia restore has not finished"):
                    loaded()
                refused_starts += 1
    assert refused_starts
    repeated = machine.restore("--yes")
    assert repeated.exit_code == 0, repeated.stderr
    assert run("config", "check").exit_code == 0
    assert loaded()[2].get_task("1").payload == b"1"
    assert [each.name for each in machine.etc.glob(".*")] == [".nefia.yaml.state-dir"]
    machine.refuses(lambda: machine.restore("--yes"), "would overwrite")


def test_the_digest_is_shown_before_the_question(machine: Machine) -> None:
    made = machine.back_up()
    digest = f"SHA-256: {hashlib.sha256(machine.file.read_bytes()).hexdigest()}\n"
    assert digest in made.stdout
    assert digest in machine.restore().stdout


@pytest.mark.release
def test_a_backup_that_another_has_made_is_refused_by_its_digest(machine: Machine) -> None:
    machine.back_up()
    earlier = hashlib.sha256(machine.file.read_bytes()).hexdigest()
    machine.lose()
    machine.refuses(lambda: machine.restore("--yes", "--sha256", earlier), "SHA-256")
    machine.refuses(lambda: machine.restore("--yes", "--sha256", earlier[:12]), "64 hex digits")
    unproven = ("restore", str(machine.file), "--identity", str(machine.root.with_name("identity")))
    machine.refuses(lambda: run(*unproven, "--yes"), "add --sha256")
    assert run(*unproven, "--dry-run").exit_code == 0
    restored = machine.restore(
        "--yes", "--sha256", hashlib.sha256(machine.file.read_bytes()).hexdigest().upper()
    )
    assert (restored.exit_code, "--sha256" in restored.stderr) == (0, False)


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_file_keeps_its_group(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.chown(machine.etc / "bin/app.sh", group="daemon")
    machine.lose()
    with monkeypatch.context() as patch:
        patch.setattr("grp.getgrnam", {}.__getitem__)
        machine.refuses(lambda: machine.restore("--yes"), "app.sh belonged to :daemon")
    assert machine.restore("--yes").exit_code == 0
    assert (machine.etc / "bin/app.sh").group() == "daemon"


def test_a_file_stays_as_private_as_its_directory(machine: Machine) -> None:
    (machine.etc / "bin/app.sh").chmod(0o755)
    (machine.etc / "bin").chmod(0o700)
    machine.lose()
    assert machine.restore("--yes").exit_code == 0
    assert (machine.etc / "bin/app.sh").stat().st_mode & 0o777 == 0o700


@pytest.mark.release
def test_at_another_address(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.lose()
    monkeypatch.setattr("nefia.cli.restore._is_local", lambda host: host == "127.0.0.2")
    machine.refuses(lambda: machine.restore("--yes"), "does not have", "--addr")
    assert machine.restore("--yes", "--addr", "127.0.0.2:9701").exit_code == 0
    assert Setup().load().cluster.bind_addr == "127.0.0.2:9701"
    assert loaded()[1].configuration.get("node-1").address == "127.0.0.2:9701"


@pytest.mark.release
def test_a_member_without_the_private_keys_gives_new_ones(machine: Machine) -> None:
    (machine.etc / CA_KEY).unlink()
    (machine.etc / OPERATOR_KEY).unlink()
    assert "This node has no CA key" in machine.back_up().stderr
    lost = machine.lose()
    assert "gets a new CA" in machine.restore("--yes").stdout
    found = machine.files()
    assert {machine.etc / CA_KEY, machine.etc / OPERATOR_KEY} <= found.keys()
    for name in (CA, OPERATOR_PIN):
        assert found[machine.etc / name] != lost[machine.etc / name]
    assert run("config", "check").exit_code == 0


def test_a_backup_during_a_rotation_trusts_one_ca(machine: Machine) -> None:
    own = (machine.etc / CA).read_bytes()
    next_ca = make_ca("nefia CA 2", timedelta(days=1), datetime.now(UTC))
    (machine.etc / CA).write_bytes(next_ca.certificate + own)
    machine.lose()
    assert machine.restore("--yes").exit_code == 0
    assert (machine.etc / CA).read_bytes() == own


@pytest.mark.release
def test_certificates_of_another_ca_are_kept(machine: Machine, tmp_path: Path) -> None:
    other = tmp_path / "other"
    assert run("cert", "ca", "--directory", str(other), "--name", "Example Ltd").exit_code == 0
    issue = ("cert", "issue", "--node", "node-1", "--directory", str(other))
    assert run(*issue, "--out", str(machine.etc), "--replace").exit_code == 0
    (machine.etc / CA_KEY).unlink()
    lost = machine.lose()
    assert machine.restore("--yes").exit_code == 0
    found = machine.files()
    assert all(found[machine.etc / name] == lost[machine.etc / name] for name in (CA, CERT, KEY))


def test_a_certificate_that_cannot_connect_is_not_restored(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(chain: Chain) -> None:
        files = chain.write(tmp_path, "node-1")
        for name, path in {CERT: files.cert, KEY: files.key, CA: files.ca}.items():
            shutil.copy(path, machine.etc / name)

    put(Chain(intermediate=Shape(usages=("serverAuth",))))
    (machine.etc / CA_KEY).unlink()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("nefia.config.validation.cluster._credentials", lambda _: ())
        machine.lose()
    for option in ("--dry-run", "--yes"):
        machine.refuses(partial(machine.restore, option), "CN=intermediate may not issue")
    put(Chain())
    assert machine.restore("--yes").exit_code == 0


def test_an_old_snapshot_replaces_no_backup(machine: Machine) -> None:
    command = ("backup", str(machine.file), "--recipient", str(machine.identity.to_public()))
    assert "No daemon is running here" in run(*command).stderr
    first = machine.file.read_bytes()
    assert "may hold newer data" in run(*command).stderr
    assert machine.file.read_bytes() == first
    assert machine.back_up().exit_code == 0
    assert machine.file.read_bytes() != first


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("answers", "cause"),
    [
        ({"history": NoLeader("there is no leader")}, "there is no leader"),
        (follower(applied_index=3), "has not caught up"),
        (follower(config_version={"cluster": 2, "node": 1}), "version 1 of the configuration"),
    ],
)
def test_a_node_that_is_behind_replaces_no_backup(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, answers: dict, cause: str
) -> None:
    monkeypatch.setattr("nefia.cli.snapshot.CATCH_UP_SECONDS", 0)
    made = machine.back_up(**answers)
    assert made.exit_code == 1
    assert "is written, but may lack acknowledged changes" in made.stderr
    assert cause in made.stderr
    first = machine.file.read_bytes()
    assert "may hold newer data" in machine.back_up(**answers).stderr
    assert machine.file.read_bytes() == first


def test_a_node_without_a_cluster_is_never_behind(machine: Machine) -> None:
    machine.back_up()
    answers = follower(is_leader=True) | {"members": NotInitialized("it runs without a cluster")}
    assert machine.back_up(**answers).exit_code == 0


def test_a_backup_waits_for_an_election(machine: Machine) -> None:
    answers = iter([NoLeader("there is no leader"), {"events": []}])
    machine.back_up()
    assert machine.back_up(history=lambda _: next(answers)).exit_code == 0


def test_a_backup_is_refused(machine: Machine, tmp_path: Path) -> None:
    def told(*options: str) -> str:
        refused = machine.back_up(*options)
        assert refused.exit_code
        return refused.stderr

    assert str(machine.identity) not in told("--recipient", str(machine.identity))
    assert "--passphrase-file FILE, or --recipient KEY" in told("--timeout", "5s")
    (tmp_path / "empty").write_text("\n")
    assert "is empty" in told("--passphrase-file", str(tmp_path / "empty"))
    assert not machine.file.exists()
    machine.file.write_text("my notes")
    assert "exists and is not a backup" in told()
    machine.file.unlink()
    config = machine.etc / "nefia.yaml"
    config.write_text(config.read_text().replace("  node_id", "  may_lead: false\n  node_id"))
    assert "node-1 is a witness" in told()


# The CliRunner of click 8.2 wraps the file that it gets as stdin, and never closes its wrapper.
@pytest.mark.filterwarnings("ignore:unclosed file .* name='<stdin>':ResourceWarning")
def test_a_backup_goes_through_stdout_and_stdin(machine: Machine) -> None:
    recipient = ("--recipient", str(machine.identity.to_public()))
    with FakeDaemon(machine.root / "state", **follower(), snapshot={"term": 2, "index": 4}):
        machine.refuses(lambda: run("backup", "-", *recipient, "-o", "json"), "leave out -o")
        made = run("backup", "-", *recipient)
    assert made.exit_code == 0, made.stderr
    digest = hashlib.sha256(made.stdout_bytes).hexdigest()
    assert f"SHA-256: {digest}" in made.stderr
    lost = machine.lose()
    (identity := machine.root.with_name("identity")).write_text(f"{machine.identity}\n")

    def restore(content: bytes):
        with tempfile.TemporaryFile() as stdin:
            stdin.write(content)
            stdin.seek(0)
            proof = ("--sha256", hashlib.sha256(content).hexdigest())
            return run("restore", "-", "--identity", str(identity), *proof, "--yes", stdin=stdin)

    machine.refuses(lambda: restore(made.stdout_bytes[:-1]), "input is corrupt or incomplete")
    assert f"SHA-256: {digest}" in restore(made.stdout_bytes).stdout
    assert machine.files()[machine.etc / CA_KEY] == lost[machine.etc / CA_KEY]
