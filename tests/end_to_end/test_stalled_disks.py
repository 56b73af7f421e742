"""A cluster whose state, configuration and logs are on one disk outlasts a stall of that disk."""

from functools import partial

import pytest

from tests.end_to_end.stalled_disks import outlast
from tests.lab.disks import frozen, needs_mount, small_disk

pytestmark = pytest.mark.realtime


@needs_mount
def test_a_frozen_file_system_causes_no_failover(workdir):
    with small_disk(workdir / "disk"):
        outlast(workdir / "disk", partial(frozen, workdir / "disk"), seconds=5)
