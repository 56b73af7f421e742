"""The writer of pushed `files:` acts only on what the operator has signed."""

import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, InvalidConfiguration, Permission
from nefia.config.files import writer
from nefia.config.push.bundle import KIND, Bundle, check_audience, digest_of
from nefia.tls import operator_key
from nefia.tls.keystore import write_files
from tests.config.pushed_files import Pair

CLUSTER = "c0ffee"


class Pushes(Pair):
    def __init__(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(tmp_path)
        write_files(self.target.parent, operator_key.new_files())
        self._monkeypatch = monkeypatch

    def bundle(self, text: str, **keys: object) -> bytes:
        (self.source / "main.cfg").write_text(text)
        found = tuple(self.sets(**keys))
        return Bundle(b"", str(self.target.parent), "services: []\n", {}, file_sets=found).encode()

    def sign(self, data: bytes, audience=CLUSTER, version=1, second=1000, directory=None):
        with self._monkeypatch.context() as patch:
            patch.setattr("time.time", lambda: second)
            directory = directory or self.target.parent
            return operator_key.sign(directory, audience, KIND, version, digest_of(data))

    def push(self, text: str, cluster: str = CLUSTER, **when: int) -> None:
        data = self.bundle(text)
        writer.stage(self.config, cluster, self.sign(data, cluster, **when), data).swap()

    @property
    def live(self) -> str:
        return (self.target / "main.cfg").read_text()


@pytest.fixture
def pushes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pushes:
    return Pushes(tmp_path, monkeypatch)


@pytest.fixture
def workdir() -> Iterator[Path]:
    """A directory whose path is short enough for a socket."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


def test_a_check_writes_nothing_and_a_push_can_be_repeated(pushes: Pushes) -> None:
    data = pushes.bundle("new")
    check = pushes.sign(data, check_audience(CLUSTER))
    writer.check(pushes.config, CLUSTER, check, data)
    assert pushes.live == "old"
    for _ in range(2):
        pushes.push("new")
        assert pushes.live == "new"


@pytest.mark.release
@pytest.mark.parametrize("is_check", [False, True])
def test_no_validator_runs_without_the_signature(pushes: Pushes, tmp_path, is_check) -> None:
    data = pushes.bundle("old", validate=["touch", tmp_path / "ran"])
    audience, wrong = [CLUSTER, check_audience(CLUSTER)][:: -1 if is_check else 1]
    write_files(tmp_path / "stranger", operator_key.new_files())
    good = pushes.sign(data, audience)
    submit = writer.check if is_check else writer.stage
    for cluster, statement in (
        (CLUSTER, pushes.sign(data, audience, directory=tmp_path / "stranger")),
        (CLUSTER, pushes.sign(b"other files", audience)),
        (CLUSTER, pushes.sign(data, wrong)),
        (check_audience(CLUSTER), pushes.sign(data, check_audience(CLUSTER))),
        (CLUSTER, evolve(good, version=2)),
    ):
        with pytest.raises(Permission, match="sign"):
            submit(pushes.config, cluster, statement, data)
    assert not (tmp_path / "ran").exists()
    submit(pushes.config, CLUSTER, good, data)
    assert (tmp_path / "ran").exists()


@pytest.mark.release
def test_invalid_files_are_not_installed(pushes: Pushes) -> None:
    data = pushes.bundle("new", validate=["false"])
    with pytest.raises(InvalidConfiguration, match="validate of app"):
        writer.stage(pushes.config, CLUSTER, pushes.sign(data), data)
    assert pushes.live == "old"


@pytest.mark.landing(first=3)
@pytest.mark.parametrize(
    ("cluster", "version", "second", "is_old"),
    [
        (CLUSTER, 4, 999, True),
        (CLUSTER, 5, 999, True),
        ("before-a-restore", 9, 999, True),
        (CLUSTER, 6, 999, False),  # The clock was wrong.
        (CLUSTER, 2, 1001, False),  # The cluster was recovered.
        ("after-a-restore", 1, 1001, False),
    ],
)
def test_an_older_push_cannot_be_replayed(pushes: Pushes, cluster, version, second, is_old) -> None:
    pushes.push("fifth", version=5, second=1000)
    if is_old:
        with pytest.raises(Conflict, match="was signed before version 5"):
            pushes.push("other", cluster, version=version, second=second)
    else:
        pushes.push("other", cluster, version=version, second=second)
    assert pushes.live == ("fifth" if is_old else "other")


def test_a_daemon_in_its_unit_names_the_missing_socket(pushes: Pushes, tmp_path, monkeypatch):
    monkeypatch.setenv("NEFIA_GUARD", "unit")
    monkeypatch.setattr(writer, "SOCKET", tmp_path / "missing")
    with pytest.raises(Permission, match=r"needs nefia-files\.socket") as caught:
        pushes.push("new")
    assert "systemctl start nefia-files.socket" in caught.value.hint
    assert pushes.live == "old"


@pytest.mark.release
def test_the_command_serves_its_own_daemon_over_a_socket(pushes: Pushes, workdir, monkeypatch):
    """It works although the node's services are invalid, which the push may fix."""
    program = (
        "import pathlib, runpy; from nefia.config.files import writer; "
        f"writer.WRITER_DIRECTORY = pathlib.Path('{workdir}/record'); "
        "runpy.run_module('nefia', run_name='__main__')"
    )
    options = ["--config", pushes.config.path, "--state-dir", workdir / "state", "write-files"]
    pushes.config.path.write_text("services: [{name: app, kind: command}]\n")
    monkeypatch.setenv("NEFIA_GUARD", "unit")
    monkeypatch.setattr(writer, "SOCKET", workdir / "files.sock")

    def accept() -> None:
        for _ in range(3):
            with listener.accept()[0] as peer:
                subprocess.run([sys.executable, "-c", program, *options], stdin=peer, stdout=peer)

    with socket.create_server(str(writer.SOCKET), family=socket.AF_UNIX) as listener:
        threading.Thread(target=accept, daemon=True).start()
        data = pushes.bundle("discarded")
        staged = writer.stage(pushes.config, CLUSTER, pushes.sign(data), data)
        assert len([*pushes.target.glob(".*.nefia-new")]) == 1
        staged.discard()
        assert not [*pushes.target.glob(".*.nefia-new")]
        assert pushes.live == "old"
        pushes.push("new")
        pushes.config = evolve(pushes.config, path=workdir / "nefia.yaml")
        with pytest.raises(Permission, match="writes only for the daemon of"):
            pushes.push("newer")
    assert pushes.live == "new"
    assert (workdir / "record" / writer.RECORD).exists()
