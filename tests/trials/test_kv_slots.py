"""The slots of the store's writers on real daemons: a fast importer, and a rolling upgrade."""

import sys
import time
from itertools import cycle

from tests.lab import faults
from tests.lab.cluster import new_cluster, store_of
from tests.lab.daemon import PATIENT
from tests.lab.observer import Check
from tests.lab.services import command
from tests.waiting import LIMIT_SECONDS, until

KEY = "importer/cursor"
LIMIT_BYTES = 16 << 20
FAILOVERS = 10
IMPORTER = f"""
import nefia

kv = nefia.Client().kv
cursor = kv.get("{KEY}", default="0")
while True:
    cursor = kv.put(cursor.key, str(int(cursor.value) + 1), if_version=cursor.version)
"""


def test_an_importer_without_a_pause_leaves_the_state_small(workdir, sized):
    rows = sized(30_000, 100_000, 1_000_000)
    script = workdir / "importer.py"
    script.write_text(IMPORTER)
    with new_cluster(workdir, raft=PATIENT) as cluster:
        cluster.observer.waive(Check.TRACEBACK, because="a deposed importer ends with LeaseLost")
        for daemon in cluster.daemons:
            daemon.configure(
                state_limit=f"{LIMIT_BYTES >> 20}MiB",
                services=[command("importer", sys.executable, script)],
            )
        cluster.form()
        began = time.monotonic()
        cursors = [0]
        largest_bytes = 0
        kinds = cycle((faults.kill, faults.switchover))
        for part in range(1, FAILOVERS + 2):
            leader = cluster.wait_healthy()
            progressed = time.monotonic()
            while cursors[-1] < rows * part // (FAILOVERS + 1):
                time.sleep(0.2)
                cursors.append(int(store_of(leader).get(KEY, default="0").value))
                largest_bytes = max(largest_bytes, leader.status()["state_size"]["used_bytes"])
                if cursors[-1] > cursors[-2]:
                    progressed = time.monotonic()
                assert time.monotonic() < progressed + LIMIT_SECONDS, "the importer is stuck"
            if part <= FAILOVERS:
                with next(kinds)(leader):
                    until(lambda old=leader: cluster.leader() not in (None, old), "another leads")
                leader.wait_ready()
    seconds = time.monotonic() - began
    print(f"{cursors[-1]} cursors in {seconds:.0f} s; the state had at most {largest_bytes} bytes")
    assert cursors == sorted(cursors)
    assert largest_bytes < LIMIT_BYTES // 100
