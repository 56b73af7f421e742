"""Two nodes' directories, for tests of the files that a push carries."""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import msgspec
import pytest

from nefia.config import Config, compared, load
from nefia.config.files import trees
from nefia.config.files.reading import collect
from nefia.config.files.sets import FileSet

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
UNSHARE = ["unshare", "--mount", *(["--user"] if os.geteuid() else []), "true"]
with_namespaces = pytest.mark.skipif(
    not shutil.which("unshare") or subprocess.run(UNSHARE, capture_output=True).returncode != 0,
    reason="needs mount namespaces",
)


def configure(directory: Path, /, **keys: object) -> Config:
    directory.mkdir(exist_ok=True)
    path = directory / "nefia.yaml"
    service = {"name": "app", "kind": "command", "run": ["true"]} | keys
    path.write_text(json.dumps({"services": [service]}, default=str))
    return load(path, state_dir=str(directory / "state"), environ={}, is_root=False)


class Pair:
    """Two nodes. `app` is in the configuration directory of each, so that its path moves."""

    def __init__(self, tmp_path: Path) -> None:
        self.source, self.target = tmp_path / "one/app", tmp_path / "two/app"
        for directory, text in ((self.source, "new"), (self.target, "old")):
            directory.mkdir(parents=True)
            (directory / "main.cfg").write_text(text)
        self.config = configure(self.target.parent, files=[self.target])

    def sets(self, *names: str, **keys: object) -> list[FileSet]:
        files = [self.source / name for name in names or [""]]
        found = collect(configure(self.source.parent, files=files, **keys))
        moved = [each.moved(self.source.parent, self.target.parent) for each in found]
        return msgspec.msgpack.decode(msgspec.msgpack.encode(moved), type=list[FileSet])

    def listing(self) -> dict[str, object]:
        """Hidden names count too."""
        return {
            str(path.relative_to(self.target)): (
                path.lstat().st_mode,
                path.is_file() and path.read_text(),
            )
            for path in self.target.rglob("*")
        }

    def change_everything(self) -> None:
        for name in ("added/deep/a.cfg", "was-file/b.cfg", "kept/c.cfg", "was-directory"):
            (self.source / name).parent.mkdir(parents=True, exist_ok=True)
            (self.source / name).write_text(name)
        for name in ("gone/d.cfg", "was-file", "kept/gone.cfg", "was-directory/e.cfg"):
            (self.target / name).parent.mkdir(parents=True, exist_ok=True)
            (self.target / name).write_text(name)
        (self.source / "enabled").symlink_to("kept/c.cfg")
        (self.source / "kept").chmod(0o750)
        (self.source / "main.cfg").chmod(0o640)


@pytest.fixture
def code_in_tmp(monkeypatch):
    """Let the files below `tmp_path` count as code, although a service may write to /tmp."""
    monkeypatch.setattr(compared, "SCRATCH", [it for it in compared.SCRATCH if it != "/tmp"])


@pytest.fixture
def small_limits(monkeypatch):
    """Let `files:` of more than 100 bytes count as large."""
    monkeypatch.setattr(trees, "SMALL_BYTES", 100)


@pytest.fixture
def open_directory():
    """A directory that all users can enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(prefix="nefia-") as name:
        Path(name).chmod(0o755)
        yield Path(name)
