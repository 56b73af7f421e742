"""Commands on a fleet's hosts, which show whether each has run once, and with its true result."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from nefia.api.task_facts import OUTCOME_UNKNOWN
from tests.lab.node import Node
from tests.lab.site import Site
from tests.lab.ssh_hosts import SshHost
from tests.waiting import LIMIT_SECONDS, at_leisure

LEASE_SECONDS = 30
"""The default of `queue work`."""


class Commands:
    """Each command has a name, and notes its start and its end in its host's home."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._names: dict[str, str] = {}
        """By task id."""

    def push(
        self, node: Node, name: str, hosts: Sequence[SshHost], *options: str, work: str = "true"
    ) -> list[str]:
        """Push with the command line of that node's version, and return the tasks' ids."""
        line = f"echo begin {name} >>log; ({work}); code=$?; echo end {name} >>log; exit $code"
        names = ",".join(each.name for each in hosts)
        payload = json.dumps(f"echo {name}; {line}")
        pushed = node.json("queue", "push", "--queue=fleet", f"--hosts={names}", *options, payload)
        ids = [each["id"] for each in pushed["tasks"]]
        self._names |= dict.fromkeys(ids, name)
        return ids

    @contextmanager
    def running(self, node: Node, name: str, hosts: Sequence[SshHost]) -> Iterator[list[str]]:
        """The commands have begun when the block begins, and end after it."""
        go = self._site.directory / f"{name}.go"
        ids = self.push(node, name, hosts, work=f"until [ -e {go} ]; do sleep 1; done")
        for host in hosts:
            at_leisure(lambda host=host: f"begin {name}" in log_of(host), f"{name} has begun")
        try:
            yield ids
        finally:
            go.touch()
        for host in hosts:
            at_leisure(lambda host=host: f"end {name}" in log_of(host), f"{name} has ended")

    def task(self, task_id: str) -> dict:
        return self._site.leader().call("queue_get", id=task_id)["task"]

    def outcomes(self, ids: Sequence[str]) -> set[int | str]:
        """Wait for the tasks' ends. An outcome is an exit code, "unknown" or a task's state."""
        return {self._outcome(each) for each in ids}

    def _outcome(self, task_id: str) -> int | str:
        seconds = LEASE_SECONDS + LIMIT_SECONDS
        at_leisure(lambda: self.task(task_id)["finished_at"], "it has ended", seconds, pause=1)
        task = self.task(task_id)
        if task["state"] != "done":
            return task["state"]
        if task["result"]["output"].endswith(OUTCOME_UNKNOWN):
            return "unknown"
        assert task["result"]["output"] == f"{self._names[task_id]}\n"
        return task["result"]["exit_code"]


def log_of(host: SshHost) -> list[str]:
    log = host.home / "log"
    return log.read_text().splitlines() if log.exists() else []


def one_after_the_other(*names: str) -> list[str]:
    """Return the log of a host on which each of these commands has run once."""
    return [f"{what} {name}" for name in names for what in ("begin", "end")]
