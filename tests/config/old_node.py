"""A node's nefia.yaml and state directory, for tests of the services from before the upgrade."""

import json

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config import carried_over, load
from nefia.config.schema.top_level import SINGLE_DIRECTORY

CLOCK = {"name": "clock", "kind": "command", "run": ["sleep", "1000"]}
DECLARED = CLOCK | {"accept_local_data": []}


class Node:
    def __init__(self, directory):
        self.path = directory / "nefia.yaml"
        self.state_dir = directory / "state"
        self.state_dir.mkdir()

    def load(self, *services):
        self.path.write_text(json.dumps({"services": services}))
        return load(self.path, state_dir=str(self.state_dir), environ={}, is_root=False)

    def make_data(self):
        (self.state_dir / SINGLE_DIRECTORY / "raft.db").mkdir(parents=True, exist_ok=True)

    def start(self, *services):
        """Do what a daemon of this release does at its start."""
        carried_over.settle(self.load(*services))
        self.make_data()

    def refuses(self, *services):
        with pytest.raises(InvalidConfiguration, match=r"kind: compose.*accept_unfenced"):
            self.load(*services)


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)
