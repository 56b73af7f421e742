"""A small state limit also bounds the daemon's buffers for all clients together."""

import pytest
import trio
import trio.testing

from nefia.admin import server

MIB = 2**20
LINE = b'{"action":"status"}\n'.rjust(100_000)


@pytest.mark.parametrize(("limit_mib", "asked_mib"), [(None, 8), (1, 1), (128, 2), (4096, 8)])
async def test_unanswered_requests_shrink_with_the_limit(
    mock_clock, monkeypatch, limit_mib, asked_mib
):
    monkeypatch.setattr(server, "MAX_ASKED_BYTES_OF_ALL", 8 * MIB)
    clients = server._Clients(state_limit=lambda: limit_mib and limit_mib * MIB)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            here, there = trio.testing.memory_stream_pair()
            await here.send_all(LINE * 30)
            nursery.start_soon(server.serve_connection, there, lambda *_: None, None, clients)
        await trio.testing.wait_all_tasks_blocked()
        asked_bytes = clients.request_bytes
        nursery.cancel_scope.cancel()
    assert asked_mib * MIB < asked_bytes <= asked_mib * MIB + 3 * len(LINE)
