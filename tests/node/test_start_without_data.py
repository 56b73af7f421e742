"""`nefia service start` answers in time, although the service has to wait for its data."""

from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from tests.node.data_site import NAMES, PLAIN, SHOP, DataSite
from tests.node.simulated import at_once


@pytest.mark.release
async def test_a_start_does_not_wait_out_the_stop_timeout(nursery):
    shop = evolve(SHOP, stop_timeout=600)
    with patch("trio.to_thread.run_sync", at_once):
        site = DataSite(nursery, shop, PLAIN)
        await site.form(*NAMES)
        await site.until(lambda: "plain" in site.running(), 60)
        leader = site.running()["plain"]
        await site.ask(leader, "service_stop", name="shop")
        with trio.fail_after(shop.start_timeout + 2):
            service = (await site.ask(leader, "service_start", name="shop"))["service"]
    assert service["state"] == "waiting"
    assert "nefia data accept" in service["error"]
