"""Common sequences of faults, for a cluster under load."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime

from nefia.base.errors import NefiaError
from tests.lab import faults
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.waiting import until


def election_times(leader: Daemon) -> dict[int, float]:
    """Return the time of each term's election, from the history."""
    lines = leader.call("history", consistency="local", limit=1000)["events"]
    elected = (line for line in lines if line["kind"] == "elected")
    return {line["term"]: datetime.fromisoformat(line["at"]).timestamp() for line in elected}


def recorded_leader(cluster: Cluster) -> Daemon:
    """Return the leader as soon as its election is committed."""
    leader = cluster.wait_leader()
    term = leader.status()["term"]
    until(lambda: max(election_times(leader)) >= term, "the election is in the history")
    return leader


def crash_leader(cluster: Cluster) -> None:
    """Kill the leader, and start it again at once."""
    with faults.kill(leader := cluster.wait_leader()):
        pass
    leader.wait_ready()


def switch_over(cluster: Cluster) -> None:
    """A busy leader may refuse, so ask until a switchover has succeeded."""

    def succeeds() -> bool:
        try:
            with faults.switchover(cluster.wait_leader()):
                return True
        except NefiaError:
            return False

    until(succeeds, "a switchover succeeds")


@contextmanager
def killed(daemons: Sequence[Daemon]) -> Iterator[None]:
    """All of these are killed at nearly the same moment, and started after the block."""
    with ExitStack() as kills:
        for daemon in daemons:
            kills.enter_context(faults.kill(daemon))
        yield
