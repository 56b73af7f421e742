"""A node's own date starts a renewal, but the date of the voters decides."""

import math
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from nefia.base.errors import NoLeader
from nefia.provisioning import certificates, late_renewal
from nefia.provisioning.certificates import CertificateManager, Need


@pytest.mark.parametrize(
    ("renew", "need"),
    [
        (CertificateManager._renew_ordinarily, Need.RENEWAL),
        (CertificateManager._renew_late, Need.LATE_RENEWAL),
    ],
)
async def test_nothing_is_renewed_if_the_voters_clocks_say_otherwise(monkeypatch, renew, need):
    class Renews(Exception):
        pass

    class Situation:
        @property
        def credentials(self):
            raise Renews

    manager = SimpleNamespace(
        _find_holder=AsyncMock(),
        _late=SimpleNamespace(poll=AsyncMock()),
        _situation=Situation,
        _outside=SimpleNamespace(clock=SimpleNamespace(now=Mock(side_effect=[0, 0, 100, 100]))),
        _next_late=-math.inf,
    )
    monkeypatch.setattr(certificates, "need_of", Mock(side_effect=[Need.NOTHING, need]))
    await renew(manager)
    with pytest.raises(Renews):
        await renew(manager)


async def test_without_a_leader_no_valid_certificate_is_replaced(monkeypatch):
    valid = Mock(node_ids=["n1"], is_provisional=False, is_valid_at=lambda now: True)
    monkeypatch.setattr(late_renewal, "describe", lambda _: valid)
    renewal = MagicMock(_node_id="n1", _outside=AsyncMock())
    renewal._is_confirmed = AsyncMock(return_value=False)
    with pytest.raises(NoLeader):
        await late_renewal.LateRenewal._issue(renewal, old=None, found={})
