"""The key-value store of whole daemons, on simulated time."""

import json

import pytest
from structlog.testing import capture_logs

import nefia
from nefia.base.errors import LeaseLost, Permission
from tests.daemon.clients import call, grant
from tests.daemon.commands import alone
from tests.tls.cluster import error_of, tls_cluster

pytestmark = pytest.mark.simulated

KEY = "importer/cursor"


def store_of(member):
    return nefia.Client(member.setup.socket_path(), timeout=120).kv


async def test_the_workers_socket_serves_the_granted_prefixes():
    async with tls_cluster(formed=False) as cluster:
        kv = grant(cluster.members[0], kv=["importer/"]).kv
        member = await alone(cluster)
        await member.ask("kv_put", key="payroll/cursor", value="7")
        stored = await call(kv.put, KEY, "1042")
        assert await call(kv.get, KEY) == stored
        assert await call(lambda: list(kv.list("importer/"))) == [stored]
        assert isinstance(await error_of(call(kv.get, "payroll/cursor")), Permission)


@pytest.mark.release
async def test_a_follower_writes_through_a_failover_unless_its_term_is_over():
    async with tls_cluster() as cluster:
        leader, follower, _ = cluster.members
        kv = store_of(follower)
        term = (await leader.ask("status"))["term"]
        first = await call(kv.put, KEY, "1", term=term)
        await leader.kill()
        assert isinstance(await error_of(call(kv.put, KEY, "stale", term=term)), LeaseLost)
        second = await call(kv.put, KEY, "2", if_version=first.version)
        assert await call(kv.get, KEY) == second
        assert (await follower.ask("status"))["state_size"]["kv_bytes"] > 0


@pytest.mark.release
async def test_neither_the_history_nor_the_log_has_a_value():
    async with tls_cluster(formed=False) as cluster:
        member = await alone(cluster)
        kv = store_of(member)
        with capture_logs() as logs:
            await call(kv.put, KEY, "swordfish")
            refusal = await error_of(call(kv.put, KEY, "swordfish", if_version=0))
            await call(kv.delete, KEY)
        history = await member.ask("history")
        assert "swordfish" not in json.dumps([history, refusal.to_json(), repr(logs)])
