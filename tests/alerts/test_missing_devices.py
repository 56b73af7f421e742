"""After a move, clients count as served only once most devices have answered."""

import pytest

from nefia.alerts import situation
from nefia.api.history import DevicesBack, Failover


@pytest.mark.parametrize(("answered", "are_missing"), [(1, True), (2, True), (3, False)])
def test_half_of_the_devices_are_too_few(monkeypatch, answered, are_missing):
    move = Failover("n1", "n2", causes=(), devices=DevicesBack(4, answered))
    monkeypatch.setattr(situation, "what_happened", lambda event: event)
    missing = situation._missing_devices(move, services=(), is_recent=True)
    assert (missing is not None) == are_missing
