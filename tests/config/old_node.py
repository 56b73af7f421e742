"""A node's nefia.yaml and state directory, for tests of what depends on the node's age."""

import json

import pytest

from nefia.config import load
from nefia.config.schema.top_level import SINGLE_DIRECTORY
from tests.cli.fake_daemon import run

CLOCK = {"name": "clock", "kind": "command", "run": ["sleep", "1000"]}
DECLARED = CLOCK | {"accept_local_data": []}


class Node:
    def __init__(self, directory):
        self.path = directory / "nefia.yaml"
        self.state_dir = directory / "state"
        self.state_dir.mkdir()

    def load(self, *services, **keys):
        self.path.write_text(json.dumps({"services": services, **keys}))
        return load(self.path, state_dir=str(self.state_dir), environ={}, is_root=False)

    def make_data(self):
        (self.state_dir / SINGLE_DIRECTORY / "raft.db").mkdir(parents=True, exist_ok=True)

    def check(self):
        """Run `config check` on the file that `load` has written last."""
        return run("--state-dir", str(self.state_dir), "config", "check", str(self.path))


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)
