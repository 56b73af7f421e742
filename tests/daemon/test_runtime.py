"""The daemon's garbage collection."""

import gc
import linecache
import weakref

import pytest
import trio

from nefia.base.footprint import freeze_objects
from nefia.daemon.runtime import COLLECTION_SECONDS, SMALL_STATE_BYTES, collect_periodically


def test_an_embedded_node_leaves_its_programs_source_alone(monkeypatch):
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setitem(linecache.cache, "<cell 1>", (5, None, ["pass\n"], "<cell 1>"))
    freeze_objects()
    assert linecache.getline("<cell 1>", 1) == "pass\n"


@pytest.mark.parametrize(("state_bytes", "is_old"), [(SMALL_STATE_BYTES, False), (0, True)])
async def test_a_leader_frees_cycles_that_are_too_few_for_the_threshold(
    autojump_clock, state_bytes, is_old
):
    gc.disable()
    try:
        garbage = type("Garbage", (), {})  # A class refers to itself.
        seen = weakref.ref(garbage)
        if is_old:
            gc.collect(1)
        del garbage
        assert seen() is not None
        with trio.move_on_after(COLLECTION_SECONDS + 1):
            await collect_periodically(lambda: state_bytes, may_pause=lambda: False)
        assert seen() is None
    finally:
        gc.enable()
