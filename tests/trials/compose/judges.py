"""Three judges look for a second copy of a container.

The container takes a lock that all machines share. A client asks each machine's own address at the
published port. And no machine may begin a start while another still has a process, since the
engine's own slowness would hide a late fence from the other two.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab.network import VIRTUAL_IP
from tests.lab.observer import Check
from tests.lab.site import Site
from tests.trials.compose.machines import DockerHost
from tests.trials.compose.steps import fetched, has_processes, page_at, settled
from tests.trials.programs.steps import MOVE_SECONDS
from tests.waiting import at_leisure, repeating

SERVE = """exec 9< /shared/lock
flock --nonblock 9 || echo "$NEFIA_NODE_ID" >> /shared/locked-out
echo "$NEFIA_NODE_ID" > /www/index.html
exec httpd -f -h /www"""
"""The container's program. As process 1 it ignores SIGTERM, so that only force ends it."""
LINGER_SECONDS = 2.0
"""Time for a container to come back, by its restart policy or by a late start."""
ALL_JUDGES = {"lock", "port", "cgroup"}


class Judges:
    def __init__(self, site: Site, service: str) -> None:
        self._site = site
        self._service = service
        self._client = site.add_host(100)
        shared = site.machines[0].shared
        (shared / "lock").touch()
        self._locked_out = shared / "locked-out"
        site.observer.waive(Check.WRONG_DOWNTIME, because="the judges are the clients")

    def overlaps(self, fault, afterwards=lambda old: None) -> set[str]:
        """Fail over once, and return the judges that have seen two copies."""
        old = settled(self._site, self._service)
        at_leisure(lambda: fetched(self._client, VIRTUAL_IP) == old.node_id, "the leader serves")
        self._locked_out.unlink(missing_ok=True)
        seen: set[str] = set()
        with self._watching(old, seen):
            with fault(old):
                at_leisure(lambda: self._is_served(but=old), "a successor serves", MOVE_SECONDS)
                afterwards(old)
                time.sleep(LINGER_SECONDS)
            time.sleep(LINGER_SECONDS)
        return seen | ({"lock"} if self._locked_out.exists() else set())

    def _is_served(self, *, but: DockerHost) -> bool:
        return fetched(self._client, VIRTUAL_IP) not in ("", but.node_id)

    @contextmanager
    def _watching(self, old: DockerHost, seen: set[str]) -> Iterator[None]:
        """Each judge looks at the old leader last, so that it cannot have ended in between."""
        others = self._site.others(old)
        in_network = threading.local()

        def ask_ports() -> None:
            if not hasattr(in_network, "client"):
                in_network.client = self._client.move_thread_here()
            if any(page_at(each.ip, 0.2) for each in others) and page_at(old.ip, 0.2):
                seen.add("port")

        def look_at_cgroups() -> None:
            def another_runs() -> bool:
                return any(each.cgroup_of(self._service).exists() for each in others)

            if another_runs() and has_processes(old, self._service) and another_runs():
                seen.add("cgroup")

        with repeating(ask_ports, 0.02), repeating(look_at_cgroups, 0.005):
            yield
