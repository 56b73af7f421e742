"""A follower that falls behind again and again keeps only its newest state in memory."""

from base64 import b64encode
from itertools import count

import pytest
import trio

from nefia.state.limits import DAY_MS
from nefia.state.machine import Machine
from nefia.state.records import LoggedConnection, LogRetention
from nefia.state.tunnels.connection_log import room_bytes
from nefia.storage.file_store import open_store
from nefia.storage.snapshot.format import Encoder
from tests.lab import faults
from tests.lab.daemon import PATIENT
from tests.lab.hosts import TOOLS, needs
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.processes import memory_kib
from tests.waiting import until

pytestmark = [pytest.mark.netns, pytest.mark.executes, pytest.mark.timeout(900), needs(*TOOLS)]

STATE_LIMIT_MIB = 384
"""The connection log is then full with about 30,000 entries."""
DEVICES = 300
SNAPSHOTS = 20


def fill_connection_log(machine):
    log = machine.tunnels.connection_log
    log.retentions.store(LogRetention(30 * DAY_MS))
    now = machine.time_ms
    for number in count():
        if log.footprint_bytes >= room_bytes(STATE_LIMIT_MIB << 20):
            return
        key = b64encode((number % DEVICES).to_bytes(32)).decode()
        at = 1_790_000_000 + number
        log.put(LoggedConnection("wg0", key, number // DEVICES, "192.0.2.7:1", at, at, now, now))


async def rewrite_snapshot(node):
    """Real devices would need weeks to fill the log, so it is put into a stopped node's data."""
    store = await open_store(node.state_dir / "cluster", node.node_id)
    try:
        (info,) = store.snapshots.available
        machine = await store.snapshots.restore(info, Machine.from_records)
        fill_connection_log(machine)
        await store.snapshots.discard(info)
        encoder = Encoder(machine.snapshot_records())
        writer = await store.snapshots.create(info.described)
        while records := encoder.next_chunk():
            await writer.add(records)
        await writer.finish(encoder.kinds)
    finally:
        await store.close()


def fall_behind(site, leader, follower):
    """Let the follower miss entries that the leader then drops, and wait until it has caught up."""
    with faults.partition(follower):
        for number in range(5):
            leader.call("queue_push", payload=number)
        leader.call("snapshot")
        # Otherwise TCP would still deliver those entries.
        until(lambda: not is_connected(leader, follower), "the leader gives the connection up")
    site.cluster.wait_equal()


def is_connected(leader, follower):
    peers = leader.status()["evidence"]["peers"]
    return any(each["connected"] for each in peers if each["id"] == follower.node_id)


def test_twenty_snapshots_with_a_full_connection_log(workdir):
    raft = PATIENT | {"trailing_logs": 1, "transport_timeout": "3s"}
    with Site(workdir, namespaces(raft=raft)) as site:
        leader, _, follower = site.machines
        site.configure(state_limit=f"{STATE_LIMIT_MIB}MiB")
        leader.ok("cluster", "init")
        leader.start()
        site.cluster.wait_healthy().call("snapshot")
        leader.stop()
        trio.run(rewrite_snapshot, leader)
        for node in site.machines:
            node.start()
            node.wait_ready()
        for node in site.machines[1:]:
            leader.ok("cluster", "add-peer", "--id", node.node_id, "--addr", node.address)
        site.cluster.wait_equal()
        memory = [memory_kib(follower.pid)]  # It has got its first snapshot to join.
        for _ in range(3 * SNAPSHOTS):
            fall_behind(site, leader, follower)
            # The leader's other connections may outlast the partition, and deliver the entries.
            if follower.log_text.count("snapshot_installed") > len(memory):
                memory.append(memory_kib(follower.pid))
            if len(memory) == SNAPSHOTS:
                break
        print("MiB after each snapshot:", *(each // 1024 for each in memory))
        assert follower.log_text.count("snapshot_installed") >= SNAPSHOTS
        assert follower.status()["state_size"]["used_bytes"] >= room_bytes(STATE_LIMIT_MIB << 20)
        assert memory[-1] <= 1.3 * memory[1]
