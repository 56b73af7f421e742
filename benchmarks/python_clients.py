"""Compares what a put, a push and a get cost a Python program, with nefia's client and with etcd's.

Both clusters run at once, with mTLS between their nodes. One service on nefia's leader calls both
leaders in turn, one call at a time (`python_calls`). nefia's puts are thus fenced, and both gets
are linearizable. etcd's client is the maintained fork of `etcd3`, which speaks gRPC. A push is
compared with etcd's put.
"""

import json
import statistics
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path

import nefia
from benchmarks import python_calls
from benchmarks.measure import table
from benchmarks.nefia_cluster import NefiaCluster
from benchmarks.peers.etcd import EtcdCluster
from tests.lab.services import command

INSTALL = "pip install etcd-sdk-python protobuf"
CALLS = 1_000
"""The calls of each kind in one round."""
MAX_SECONDS_A_ROUND = 120
HEADERS = ("from Python", "nefia, p50 ms", "etcd, p50 ms", "nefia's time by etcd's", "all rounds")


def missing() -> str:
    """Return the command that installs what is missing, or ""."""
    return EtcdCluster.missing() or ("" if find_spec("pyetcd") else INSTALL)


def measure(directory: Path, rounds: int) -> dict[str, list[float]]:
    """Return the median milliseconds of each round, by system and call."""
    service = command("calls", sys.executable, python_calls.__file__)
    with (
        tempfile.TemporaryDirectory(dir=directory) as of_nefia,
        tempfile.TemporaryDirectory(dir=directory) as of_etcd,
        NefiaCluster(Path(of_nefia), tls=True, services=[service]) as cluster,
        EtcdCluster(Path(of_etcd), tls=True) as etcd,
    ):
        host, _, port = etcd.leader.rpartition(":")
        kv = nefia.Client(cluster.leader.socket).kv
        plan = {"host": host, "port": int(port), "rounds": rounds, "calls": CALLS}
        plan["socket"] = str(cluster.leader.socket)
        kv.put(python_calls.PLAN, json.dumps(plan))
        for _ in range(rounds * MAX_SECONDS_A_ROUND):
            time.sleep(1)
            if result := kv.get(python_calls.RESULT, default="").value:
                return dict(json.loads(result))
        raise AssertionError("the service has not finished")


def calls_table(medians: dict[str, list[float]]) -> str:
    rows = []
    for call, like in (("put", "put"), ("push", "put"), ("get", "get")):
        ours = medians[f"nefia {call}"]
        theirs = medians[f"etcd {like}"]
        ratios = [mine / other for mine, other in zip(ours, theirs, strict=True)]
        middle = f"{statistics.median(ratios):.2f}"
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        rows.append([call, statistics.median(ours), statistics.median(theirs), middle, spread])
    return table(HEADERS, rows)
