"""The loop that empties a share's cache. tests/kernel/test_share_fence.py has the real kernel."""

import pytest

from nefia.guard.share_fence import discard


class Mount:
    """Its killed process, if it has one, ends once its requests have been failed."""

    def __init__(self, dying, pid=None):
        self._dying = dying
        self._own = {(pid, 0)} if pid else set()
        dying |= self._own

    def fail_requests(self):
        self._dying -= self._own

    def sync(self):
        pass

    def dying(self):
        return set(self._dying)


def test_a_killed_process_may_hang_on_another_held_share(monkeypatch):
    monkeypatch.setattr(discard, "DISCARD_SECONDS", 0.2)
    dying = set()
    first = Mount(dying)
    second = Mount(dying, pid=7)
    with pytest.raises(OSError, match="process 7 does not end"):
        discard.empty_cache(first)

    monkeypatch.undo()
    discard.empty_cache(first, second)
    assert dying == set()
