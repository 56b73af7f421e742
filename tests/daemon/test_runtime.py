"""The daemon's garbage collection."""

from __future__ import annotations

import gc
import linecache
import weakref

import trio

from nefia.base.footprint import freeze_objects
from nefia.daemon.runtime import YOUNG_COLLECTION_SECONDS, collect_periodically


def test_an_embedded_node_leaves_its_programs_source_alone(monkeypatch):
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setitem(linecache.cache, "<cell 1>", (5, None, ["pass\n"], "<cell 1>"))
    freeze_objects()
    assert linecache.getline("<cell 1>", 1) == "pass\n"


async def test_a_leader_frees_cycles_that_are_too_few_for_the_threshold(autojump_clock):
    gc.disable()
    try:
        garbage = type("Garbage", (), {})  # A class refers to itself.
        seen = weakref.ref(garbage)
        del garbage
        assert seen() is not None
        with trio.move_on_after(YOUNG_COLLECTION_SECONDS + 1):
            await collect_periodically(may_pause=lambda: False)
        assert seen() is None
    finally:
        gc.enable()
