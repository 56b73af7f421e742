"""How long a Compose project gives no answer when it moves, beside plain Compose. It needs root.

python -m benchmarks.compose [ROUNDS]

Three Debian machines with real Docker run a web server, under the shipped units and with default
timeouts. Each round also restarts a copy of the project with Compose alone. At the end, it measures
the processor time that watching an idle project costs.
"""

import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab import faults
from tests.lab.hosts import Host
from tests.lab.network import VIRTUAL_IP
from tests.lab.observer import Check
from tests.trials.compose.machines import DockerHost, docker_cluster, make_image
from tests.trials.compose.steps import PORT, page_at, push, settled

ROUNDS = 5
ASK_SECONDS = 0.02
LIMIT_SECONDS = 60.0
IDLE_SECONDS = 30.0
PLAIN_PORT = PORT + 1
SERVE = "trap exit TERM; echo $RANDOM$RANDOM > /www/index.html; httpd -f -h /www & wait"
PROJECT = 'services: {web: {image: web, command: serve, restart: always, ports: ["%d:80"]}}\n'
ADDRESS = f"  - {{name: vip, kind: address, address: {VIRTUAL_IP}/24}}\n"
SHOP = "  - {name: shop, kind: compose, accept_local_data: [], file: /srv/shop/compose.yaml}\n"
PLAIN = "docker compose -f /srv/plain/compose.yaml"
WATCHERS = ("nefia.service", "nefia-guard.service", "docker.service", "containerd.service")


def silence(client: Host, address: str, port: int, act: Callable[[], object]) -> float:
    """Return the seconds from the last answer before `act`, or its beginning, to a new server's."""

    def watch() -> float:
        before = page_at(address, port=port)
        last = time.monotonic()
        while time.monotonic() < last + LIMIT_SECONDS:
            page = page_at(address, ASK_SECONDS, port)
            if page and page != before:
                return time.monotonic() - last
            if page:
                last = time.monotonic()
            time.sleep(ASK_SECONDS)
        raise AssertionError("no server has answered")

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(client.call, watch)
        time.sleep(2 * ASK_SECONDS)
        act()
        return result.result()


def percent_of_a_core(machines: list[DockerHost]) -> list[float]:
    """Return what nefia and Docker together use on each machine."""

    def used(machine: DockerHost) -> float:
        files = (Path(machine.system_slice, unit, "cpu.stat") for unit in WATCHERS)
        return sum(int(file.read_text().split()[1]) for file in files) / 1e6

    before = list(map(used, machines))
    time.sleep(IDLE_SECONDS)
    return [100 * (used(it) - was) / IDLE_SECONDS for it, was in zip(machines, before, strict=True)]


def measure_round(site, client: Host, times: dict[str, list[float]]) -> None:
    leader = settled(site, "shop")
    up = f"{PLAIN} up --detach --force-recreate"

    def plain(line: str) -> float:
        return silence(client, leader.ip, PLAIN_PORT, lambda: leader.run("sh", "-c", line))

    times["plain up"].append(plain(up))
    times["plain stop and up"].append(plain(f"{PLAIN} stop && {up}"))
    leader.run("sh", "-c", f"{PLAIN} stop")

    def switch_over() -> None:
        with faults.switchover(leader):
            pass

    times["switchover"].append(silence(client, VIRTUAL_IP, PORT, switch_over))
    old = settled(site, "shop")
    times["power loss"].append(silence(client, VIRTUAL_IP, PORT, old.switch_off))
    old.boot()


def main(rounds: int) -> None:
    times: dict[str, list[float]] = defaultdict(list)
    with docker_cluster(timeouts={}) as site:
        site.observer.waive(Check.WRONG_DOWNTIME, because="the benchmark is the client")
        client = site.add_host(100)
        make_image(site.machines, "web", {"serve": SERVE})
        site.machines[0].write("srv/shop/compose.yaml", PROJECT % PORT)
        for machine in site.machines:
            machine.write("srv/plain/compose.yaml", PROJECT % PLAIN_PORT)
            machine.run("sh", "-c", f"{PLAIN} up --detach && {PLAIN} stop")
        push(site, f"services:\n{ADDRESS}")
        leader = site.healthy()
        roles = [leader, site.others(leader)[0]]
        without = percent_of_a_core(roles)
        push(site, f"services:\n{ADDRESS}{SHOP}")
        assert settled(site, "shop") is leader
        idle = percent_of_a_core(roles)
        for _ in range(rounds):
            measure_round(site, client, times)
    for name, seconds in times.items():
        print(f"{name}: {statistics.median(seconds):.2f} s, at worst {max(seconds):.2f} s")
    for role, before, after in zip(("the leader", "a standby"), without, idle, strict=True):
        print(f"idle, on {role}: {after:.2f} % of a core, and {before:.2f} % without the project")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else ROUNDS)
