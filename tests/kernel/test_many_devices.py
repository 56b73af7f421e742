"""The kernel takes too many handshakes at once for an attack, and rejects them with cookies."""

from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.kernel.unit_hub import needs_guest
from tests.lab import faults
from tests.lab.links import Link
from tests.lab.site import Site

pytestmark = [pytest.mark.end_to_end, needs_guest]


@contextmanager
def one_processor():
    second = Path("/sys/devices/system/cpu/cpu1/online")
    second.write_text("0")
    try:
        yield
    finally:
        second.write_text("1")


def test_a_hub_on_one_processor_sends_no_cookie_to_a_thousand_devices(tmp_path):
    with Site(tmp_path) as site:
        devices = site.connect(1000, Link(delay=0.015))
        with one_processor():
            devices.wire.forget()
            with faults.switchover(site):
                devices.await_back()
                record = site.record_of_move(site.hub())
        print(record["detail"])
        assert devices.wire.cookies == 0
        assert record["data"]["devices"]["connected"] == 1000
