"""Two servers beside a witness pause for a little more than a lease, as overcommitted VMs do."""

import time
from random import Random

import pytest

from tests.lab import faults
from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.network import BACKBONE, VIRTUAL_IP
from tests.lab.recorder import Recorder, moves_of, overlaps_of
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.waiting import until

pytestmark = [needs_hosts, pytest.mark.alone]

PAUSES_OF_EACH = 10
PAUSE_SECONDS = 0.6
BETWEEN_SECONDS = 2.0
MAX_MOVES = 3


@pytest.mark.parametrize("is_shuffled", [False, True], ids=["alternating", "shuffled"])
def test_the_services_move_only_a_few_times(workdir, timeouts, pytestconfig, is_shuffled):
    scale = 3 if timeouts else 1  # The long timeouts are three times the defaults.
    recorder = Recorder(workdir)
    with Site(workdir, namespaces(raft=timeouts), backbone=BACKBONE) as site:
        *servers, witness = site.machines
        site.configure(services=[virtual_ip(), recorder.service()])
        witness.configure(services=[], cluster={"may_lead": False})
        site.form()
        site.add_client(VIRTUAL_IP)
        [first] = until(recorder.alive, "the services run")
        order = servers * PAUSES_OF_EACH
        if is_shuffled:
            Random(pytestconfig.option.seed).shuffle(order)

        for server in order:
            time.sleep(BETWEEN_SECONDS * scale)
            with faults.freeze(server):
                time.sleep(PAUSE_SECONDS * scale)
        time.sleep(BETWEEN_SECONDS * scale)

        until(recorder.alive, "the services run again")
        runs = recorder.runs(since=first.began)
        assert overlaps_of(runs) == ()
        assert moves_of(runs) <= MAX_MOVES, [run.key for run in runs]
