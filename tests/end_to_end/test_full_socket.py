"""An operator's view of a node whose admin socket is full of programs that wait."""

import json
import socket
from contextlib import ExitStack

import pytest

import nefia
from nefia.admin.server import MAX_CONNECTIONS
from tests.lab import faults

pytestmark = pytest.mark.end_to_end


def test_status_answers_while_programs_wait_for_a_frozen_leader(cluster):
    leader = cluster.wait_healthy()
    follower = next(each for each in cluster.running if each is not leader)
    put = {"action": "kv_put", "key": "a", "value": "1", "forward": True}
    with faults.freeze(leader), ExitStack() as stack:
        for _ in range(MAX_CONNECTIONS):
            program = stack.enter_context(socket.socket(socket.AF_UNIX))
            program.connect(str(follower.socket))
            program.sendall(json.dumps(put).encode() + b"\n")

        with pytest.raises(nefia.Overloaded):
            nefia.Client(follower.socket).kv.get("a")
        shown = follower.cli("status")
        assert leader.node_id in shown.stdout, shown.stderr
