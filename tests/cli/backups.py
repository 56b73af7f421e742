"""A machine with a fake daemon, whose files and state can be backed up."""

import hashlib
import shutil
import tempfile
import time
from base64 import b64encode
from pathlib import Path

import pyrage
import pytest
from attrs import define

from nefia.cli.framework import Setup
from nefia.raft.configuration import Configuration, Member, RevokedKey
from nefia.raft.entries import SnapshotMeta
from nefia.state.commands import AddTunnelPeer, RecordEvent
from nefia.storage.snapshot.file_store import SnapshotDirectory
from nefia.storage.snapshot.format import Encoder, Sealer, SnapshotOrigin
from tests.cli.fake_daemon import FakeDaemon, follower, run
from tests.processes import free_ports
from tests.state.state_driver import DAY_MS, Driver

CONFIG = """\
# The hub in rack 7.
state_dir: {root}/state
cluster:
  enabled: true
  node_id: node-1
  bind_addr: "{address}"
  advertise_addr: "{address}"
  peers: [{{id: node-2, address: "{other}"}}]
services:
  - {{name: app, kind: command, run: [sh, "{root}/etc/bin/app.sh"]}}
"""
REVOKED = RevokedKey("ab" * 32, 3, 2)


def key(number: int) -> str:
    return b64encode(bytes([number]) * 32).decode()


def state_of_three_days_ago() -> Driver:
    driver = Driver()
    driver.do(RecordEvent("elected", "node-1", 2, "", "", int(time.time() * 1000) - 3 * DAY_MS))
    driver.push()
    driver.do(AddTunnelPeer("wg0", "laptop", key(1), ("10.77.0.2/32",)))
    driver.do(AddTunnelPeer("wg0", "visitor", key(2), ("10.77.0.3/32",), lifetime_ms=DAY_MS))
    return driver


@define
class Machine:
    """A machine whose files are all below `root`. The backup and its key are outside."""

    root: Path
    other_port: int
    identity: pyrage.x25519.Identity
    other_host: str = "127.0.0.1"

    @property
    def etc(self) -> Path:
        return self.root / "etc"

    @property
    def file(self) -> Path:
        return self.root.with_name("hub.age")

    def files(self) -> dict[Path, tuple[bytes, int]]:
        found = (path for path in self.root.rglob("*") if path.is_file())
        return {path: (path.read_bytes(), path.stat().st_mode) for path in found}

    def store(self, state) -> None:
        """Make `state` that of the only snapshot."""
        addresses = Setup().load().cluster.advertise_addr, f"{self.other_host}:{self.other_port}"
        members = [Member(f"node-{n}", at, True) for n, at in enumerate(addresses, 1)]
        place = SnapshotMeta(4, 2, Configuration(members, revoked_keys=(REVOKED,)), 1)
        shutil.rmtree(self.root / "state/cluster/snapshots/2-4", ignore_errors=True)
        directory = SnapshotDirectory(self.root / "state/cluster/snapshots")
        encoder, sealer = Encoder(state.snapshot_records()), Sealer()
        path, file = directory.begin("2-4")
        file.append(sealer.seal(encoder.next_chunk()))
        file.close()
        origin = SnapshotOrigin(place, "old-cluster", state.time_ms, "1.0")
        directory.complete(path, sealer.info(origin, encoder.kinds))

    def back_up(self, *options: str, **answers):
        options = options or ("--recipient", str(self.identity.to_public()))
        (self.root / "state/admin.sock").unlink(missing_ok=True)
        answers = follower() | {"snapshot": {"term": 2, "index": 4}} | answers
        with FakeDaemon(self.root / "state", **answers):
            return run("backup", str(self.file), *options)

    def lose(self, *options: str) -> dict[Path, tuple[bytes, int]]:
        """Back up, and leave only what the package installs. Return the lost files."""
        made, lost = self.back_up(*options), self.files()
        assert made.exit_code == 0, made.stderr
        shutil.rmtree(self.root)
        self.etc.mkdir(parents=True)
        (self.etc / "nefia.yaml").write_text("# Only comments.\n")
        return lost

    def restore(self, *options: str, stdin: str | None = None):
        identity = self.root.with_name("identity")
        identity.write_text(f"# created by age-keygen\n{self.identity}\n")
        if "--sha256" not in options and self.file.is_file():
            options += ("--sha256", hashlib.sha256(self.file.read_bytes()).hexdigest())
        return run("restore", str(self.file), "--identity", str(identity), *options, stdin=stdin)

    def refuses(self, attempt, *words: str) -> None:
        before, directories = self.files(), set(self.root.rglob("*"))
        refused = attempt()
        assert refused.exit_code, refused.stdout
        for each in (*words, "Nothing was changed."):
            assert each.lower() in refused.stderr.lower()
        assert (self.files(), set(self.root.rglob("*"))) == (before, directories)


@pytest.fixture
def open_directory():
    """A directory that all users reach, as /etc is. pytest's own are private."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def machine(open_directory: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    own, other = free_ports(2)
    made = Machine(open_directory / "m", other, pyrage.x25519.Identity.generate())
    addresses = {"address": f"127.0.0.1:{own}", "other": f"127.0.0.1:{other}"}
    (made.etc / "bin").mkdir(parents=True)
    (made.etc / "bin/app.sh").write_text("sleep 1000\n")
    (made.etc / "bin/app.sh").chmod(0o750)
    (made.etc / "nefia.yaml").write_text(CONFIG.format(root=made.root, **addresses))
    monkeypatch.setenv("NEFIA_CONFIG", str(made.etc / "nefia.yaml"))
    monkeypatch.delenv("NEFIA_STATE_DIR")
    assert run("cluster", "init", "--tls", "--force").exit_code == 0

    made.store(state_of_three_days_ago().machine)
    return made
