"""The in-memory network's links with a bandwidth and a queue."""

import pytest
import trio

from tests.net.net_memory import MemoryNetwork


async def seconds_to_receive(stream, size_bytes):
    began_at = trio.current_time()
    while size_bytes:
        size_bytes -= len(await stream.receive_some())
    return trio.current_time() - began_at


async def test_a_large_write_delays_other_connections_by_at_most_the_queue(autojump_clock):
    network = MemoryNetwork()
    (listener,) = await network.of("b").listen("b:1")
    large = await network.connect("a", "b:1")
    small = await network.connect("a", "b:1")
    large_end = await listener.accept()
    small_end = await listener.accept()
    network.narrow_down("a", bytes_per_second=10_000, queue_seconds=0.5)
    await large.send_all(bytes(20_000))
    await small.send_all(bytes(100))
    way_out, way_in = network.narrow["a"]
    assert (way_out.is_full, way_in.is_full) == (True, False)
    assert await seconds_to_receive(small_end, 100) == pytest.approx(0.51)
    assert await seconds_to_receive(large_end, 20_000) == pytest.approx(2 - 0.51)
