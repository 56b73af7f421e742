"""`who` and a change's preview beside the list of devices, with 6,000 devices and 1,000 rules.

    python -m benchmarks.access_questions

It needs root. Three real daemons run with the default timeouts, and the requests take turns.
Meanwhile a follower is asked how long ago it has heard the leader.
"""

from __future__ import annotations

import json
import re
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.measure import machine
from benchmarks.portal import add_peers, form, sign_in
from benchmarks.portal_pages import add_people
from nefia.api.hub.access_policy import Policy
from nefia.cli.hub.tunnel.policy_file import document
from tests.lab.machines.namespace import NamespaceMachine, namespaces
from tests.lab.site import Site

DEVICES = 6_000
GROUPS = 5
PEOPLE = 100
"""Each assignment is a commit, so giving all devices a person would take minutes."""
ROUNDS = 3
PAGE_REPEATS = 8
SAMPLE_SECONDS = 0.02


def policy(host: int) -> dict:
    """Each group has 200 rules, and all devices reach the office."""
    rules = []
    for group in (f"g{n}" for n in range(GROUPS)):
        rules.append({"group": group, "to": "office", "excluded": ["payroll"]})
        rules.append({"group": group, "to": "group:g0", "ports": "631/tcp"})
        rules += [
            {"group": group, "to": f"10.1.{n}.{host}", "ports": f"{1 + n % 20}/tcp"}
            for n in range(198)
        ]
    names = {"office": ["10.99.0.0/24"], "payroll": ["10.99.0.20"]}
    expected = [{"group": f"g{n}", "to": "payroll", "reaches": False} for n in range(GROUPS)]
    return {"default": "none", "names": names, "rules": rules, "expectations": expected}


def requests(hub: NamespaceMachine, directory: Path) -> dict[str, Callable[[], object]]:
    browser = sign_in(hub)
    csrf = re.findall(r'name="csrf" value="(.*?)"', browser.get("/").text)[0]
    other = directory / "other.yaml"
    other.write_text(json.dumps(document(msgspec.convert(policy(host=3), Policy))))

    def page(path: str, expected: str, **fields: str) -> None:
        answer = browser.post(path, data=fields | {"csrf": csrf}) if fields else browser.get(path)
        assert expected in answer.text, answer.text

    def command(expected: str, *arguments: str) -> None:
        done = hub.cli("tunnel", *arguments)
        assert expected in done.stdout, done.stderr

    last = f"peer-{DEVICES - 1}"
    half = "10.99.0.0/25"
    return {
        "idle": partial(time.sleep, 0.5),
        "page: devices": partial(page, "/", "peer-"),
        "page: who": partial(page, "/access/who?to=office", "peer-"),
        "page: preview": partial(page, "/access/name?name=office", "Loses", networks=half),
        "command: list": partial(command, last, "list"),
        "command: who": partial(command, last, "access", "who", "office"),
        "command: preview": partial(
            command, "loses", "access", "name", "office", half, "--dry-run"
        ),
        "command: preview of a file with 990 other rules": partial(
            command, "gains", "access", "apply", str(other), "--dry-run"
        ),
    }


def measure(hub: NamespaceMachine, follower: NamespaceMachine, directory: Path) -> None:
    cases = requests(hub, directory)
    taken_ms = defaultdict(list)
    silent_ms = defaultdict(list)
    is_over = threading.Event()
    name = "idle"

    def watch() -> None:
        while not is_over.wait(SAMPLE_SECONDS):
            silent_ms[name].append(follower.status()["last_contact_ms"])

    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        stack.callback(thread.submit(watch).result)
        stack.callback(is_over.set)
        for name in [*cases] * ROUNDS:
            for _ in range(PAGE_REPEATS if name.startswith("page") else 1):
                began = time.perf_counter()
                cases[name]()
                taken_ms[name].append(1000 * (time.perf_counter() - began))
    print("| request | median ms | longest silence of the leader, ms |\n|---|---|---|")
    for name, times in taken_ms.items():
        print(f"| {name} | {statistics.median(times):.0f} | {max(silent_ms[name])} |")


def main() -> None:
    print(f"{machine()}\n", flush=True)
    with (
        tempfile.TemporaryDirectory() as directory,
        Site(Path(directory), namespaces(raft={})) as site,
    ):
        hub = form(site)
        term = hub.status()["term"]
        add_peers(hub, range(DEVICES), GROUPS)
        add_people(hub, PEOPLE)
        assert hub.call("tunnel_access_apply", policy=policy(host=2))["in_effect"]
        follower = site.others(hub)[0]
        with ThreadPoolExecutor(1) as visitor:
            visitor.submit(measure, hub, follower, Path(directory)).result()
        assert hub.status()["term"] == term, "there was a failover"


if __name__ == "__main__":
    main()
