"""A daemon loads the hub only when it needs it, and nothing during a takeover."""

import re
import sys

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.waiting import until

pytestmark = pytest.mark.end_to_end

HUB = "nefia.hub.feature"
SLEEPER = {"name": "sleeper", "kind": "command", "run": ["sleep", "600"]}


class Verbose(Daemon):
    """With -v, Python logs each module that it imports."""

    def program(self):
        return [sys.executable, "-v", *super().program()[1:]]

    @property
    def imported(self):
        return set(re.findall(r"import '([\w.]+)'", self.log_text))

    def serves(self):
        status = self.ask("status")
        return status and [each["state"] for each in status["services"]] == ["running"]


def test_a_takeover_imports_nothing_and_a_request_imports_the_hub(workdir):
    with new_cluster(workdir, 2, of=Verbose, raft=PATIENT) as cluster:
        for each in cluster.daemons:
            each.configure(services=[SLEEPER])
        old = cluster.form().wait_leader()
        [new] = [each for each in cluster.daemons if each is not old]
        until(old.serves, "the service runs")
        before = new.imported

        cluster.lead_with(new)
        until(new.serves, "the service has moved")
        assert new.imported == before

        for words in ("cluster status", "cluster members", "cluster why", "service list"):
            new.cli(*words.split())
        assert "nefia.node.node" in new.imported
        assert HUB not in new.imported

        assert new.call("person_list")["people"] == []
        assert HUB in new.imported
        assert HUB not in old.imported
