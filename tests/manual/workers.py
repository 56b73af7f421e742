"""Runs the workers of docs/guides/queue.md on real daemons, with results of every kind."""

import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.lab.cluster import Cluster, all_tasks
from tests.lab.crashes import crash_leader
from tests.lab.daemon import Daemon
from tests.manual.pages import program
from tests.waiting import until

DOCUMENT = "docs/guides/queue.md"
SQUARE = '    return {"squared": payload["number"] ** 2}'
EVALUATE = """\
    import json, os
    with open(os.environ["BEGUN"], "a") as begun:
        print(payload["name"], file=begun)
    return eval(payload["work"])"""
DELIVER = """#!/bin/sh
payload=$(cat)
printf %s "$payload" | jq -r .name >> "$BEGUN"
eval "$(printf %s "$payload" | jq -r .work)"
"""
WORK: dict[str, dict[str, Any]] = {
    "python": {
        "{'a': [1]}": {"a": [1]},
        "'x' * 300_000": "'xxx",
        "'x' * 2_000_000": "'xxx",
        "float('nan')": "nan",
        "10**5000": "",
        "{1, 2}": "{1, 2}",
        "json.loads('[' * 300 + ']' * 300)": "[[[",
        "[[]] * 60_000": "[[], [], ",
    },
    "shell": {
        """echo '{"a": "b  c"}'""": '{"a": "b  c"}\n',
        "true": "",
        "echo sent >&2": "sent\n",
        r"printf '\377\0'": "\N{REPLACEMENT CHARACTER}\0",
        "head -c 2000000 /dev/zero": "\0\0\0",
    },
}
"""Each worker's queue, with the work to do and its result. A string result, and a command's
output, are given by their prefix.
"""


def install(directory: Path, **programs: str) -> str:
    """Install these programs and `nefia`, and return a PATH on which they are found."""
    programs["nefia"] = f'#!/bin/sh\nexec {sys.executable} -m nefia "$@"\n'
    for name, text in programs.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    return f"{directory}:{os.environ['PATH']}"


@contextmanager
def running(*argv: str, **environment: str) -> Iterator[None]:
    """Run a worker, and kill it with its children when the context exits."""
    worker = subprocess.Popen(
        argv, env=os.environ | environment, start_new_session=True, stdout=subprocess.DEVNULL
    )
    try:
        yield
        assert worker.poll() is None, "the worker has ended by itself"
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()


@contextmanager
def at_work(daemons: list[Daemon], workdir: Path) -> Iterator[Path]:
    """Run both workers on each node. Yield the file in which they record each task that they
    begin.
    """
    path = install(workdir, deliver=DELIVER)
    in_python = program(DOCUMENT, "worker.py").replace(SQUARE, EVALUATE)
    begun = workdir / "begun"
    begun.touch()
    given = {"PATH": path, "BEGUN": str(begun), "TMPDIR": str(workdir)}
    with ExitStack() as stack:
        for daemon in daemons:
            given["NEFIA_STATE_DIR"] = str(daemon.state_dir)
            python = (sys.executable, "-c", in_python, str(daemon.socket), "python")
            for argv in (python, ("nefia", "queue", "work", "--queue=shell", "--", "deliver")):
                stack.enter_context(running(*argv, **given))
        yield begun


def finished(daemon: Daemon) -> list[dict[str, Any]]:
    return [task for task in all_tasks(daemon) if task["finished_at"]]


def work_through_crashes(cluster: Cluster, workdir: Path, *, failovers: int, copies: int) -> None:
    """Raises AssertionError unless each task was begun once, and finished with its result."""
    kinds = [(queue, work) for queue, works in WORK.items() for work in works] * copies
    with at_work(cluster.daemons, workdir) as begun:

        def await_begun(count: int) -> None:
            until(lambda: len(begun.read_text().split()) >= count, f"{count} tasks are begun")

        for first in range(0, failovers * len(kinds), len(kinds)):
            tasks = [
                {"queue": queue, "payload": {"name": number, "work": work}}
                for number, (queue, work) in enumerate(kinds, first)
            ]
            cluster.wait_leader().call("queue_push", tasks=tasks)
            await_begun(first + len(kinds) // 3)
            crash_leader(cluster)
            cluster.wait_healthy()
            await_begun(first + len(kinds))
        leader = cluster.wait_leader()
        until(lambda: not all_tasks(leader, state="leased"), "all are answered")
    done = all_tasks(leader)
    assert set(Counter(begun.read_text().split()).values()) == {1}, "a task was begun twice"
    for task in done:
        wanted, got = WORK[task["queue"]][task["payload"]["work"]], task["result"]
        if task["queue"] == "shell":
            got = got["output"]
        assert task["state"] == "done", task
        assert (got[: len(wanted)] if isinstance(wanted, str) else got) == wanted, task["payload"]
