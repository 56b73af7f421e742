"""Performs one service's plan on a test host, step by step, without a state machine.

`python -m tests.guard.plan_runner '{"kind": "address", ...}'` reads one command a line from its
input, and writes one JSON value for each. The argument holds the service's settings.
"""

import json
import select
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
import outcome
import trio
from attrs import evolve

from nefia.base.execute import execute
from nefia.config.schema.services import AddressConfig, WireguardConfig
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.guard import lock_threads
from nefia.guard.kinds import wireguard
from nefia.guard.kinds.kernel_lease import LATE_MS
from nefia.guard.kinds.virtual_ip import service as address
from nefia.guard.plan import Do, KernelLock, Plan, Step
from nefia.hub.link.device import Device
from nefia.hub.link.routes import Routes, routed_networks
from nefia.linux.syscalls import boottime
from nefia.services.guarded.hook_script import build_hook_script
from nefia.state.records import PeerSighting
from tests.lab.hosts import Host
from tests.opened import Opened

RENEWAL_SECONDS = 0.1


class Runner(Opened):
    """Runs a plan in a process on a host."""

    def __init__(self, host: Host, **values: Any) -> None:
        self.process = host.start(
            sys.executable, "-m", "tests.guard.plan_runner", json.dumps(values)
        )

    def open(self, stack: ExitStack) -> None:
        stack.callback(self._end)

    def _end(self) -> None:
        self.process.kill()
        self.process.communicate()

    def __call__(self, *words: str) -> Any:
        """Send a command, and return its result. For steps, that is the seconds that they took."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(" ".join(words) + "\n")
        self.process.stdin.flush()
        line = self.process.stdout.readline()
        assert line, "the runner has died"
        answer = json.loads(line)
        assert not isinstance(answer, str), answer
        return answer


def _call(action, lock: KernelLock | None) -> None:
    """Call it on the thread that a guard would use, and wait for it."""
    if lock is None:
        return action()
    results = []
    lock_threads.submit(lock, lambda: results.append(outcome.capture(action)))
    lock_threads.wait_for(lock)
    return results[0].unwrap()


def _renew(plan: Plan, seconds: float) -> None:
    plan.renew(boottime() + seconds)
    if plan.maintain:
        _call(plan.maintain, plan.lock)
    lock_threads.wait_for(KernelLock.NFTABLES)
    if seconds <= 0:
        time.sleep(LATE_MS / 1000)  # The kernel ends the lease with its shortest timeout.


def _perform(steps: Iterable[Step]) -> float:
    began = time.monotonic()
    for step in steps:
        try:
            if isinstance(step, Do):
                _call(step.action, step.lock)
            else:
                done = subprocess.run(step.argv, capture_output=True, text=True, check=False)
                if done.returncode:
                    raise OSError(f"{step.argv}: {done.stdout}{done.stderr}")
        except OSError:
            if not step.may_fail:
                raise
    return time.monotonic() - began


def _plan(values: dict[str, Any]) -> Plan:
    kind = values.pop("kind")
    if kind == "address":
        return address.plan_of(msgspec.convert({"name": "floating", **values}, AddressConfig))
    endpoints = values.pop("endpoints", {})
    sightings = {key: PeerSighting("tunnel", key, at, 0) for key, at in endpoints.items()}
    config = WireguardConfig(name="tunnel", config=Path(values.pop("config")), **values)
    hub = read_tunnel_file(config.config)
    device = None

    async def bring_up() -> None:
        nonlocal device
        device = Device(config.interface, round(config.keepalive))
        await device.bring_up(hub)

    async def give_peers() -> None:
        wanted = {peer.public_key: peer for peer in read_tunnel_file(config.config).peers}
        await Routes(config.interface, hub, execute).route(routed_networks(hub, wanted.values()))
        await device.set_peers(wanted, await device.read_peers(), sightings)

    link_comes_up = Do("the daemon's part", lambda: trio.run(bring_up))
    peers_come = Do("the daemon's part", lambda: trio.run(give_peers))
    plan = wireguard.plan_of(config, build_hook_script(config, hub))

    def fence() -> None:
        """Repeat the fence until the link is gone, as a guard does."""
        plan.silence()
        while plan.fence() or plan.is_present():
            time.sleep(0.005)

    start = (*plan.start, link_comes_up, *plan.finish, peers_come)
    return evolve(plan, start=start, stop=(*plan.stop, Do("fence", fence)), fence=fence)


def _obey(plan: Plan, words: list[str]) -> Any:
    match words:
        case ["renew", seconds]:
            return _renew(plan, float(seconds))
        case ["status"]:
            return plan.status()
        case ["present"]:
            return plan.is_present()
        case ["fence"]:
            return _perform([Do("fence", plan.fence)])
        case ["reload"]:
            return _perform(plan.start[-1:])  # Repeat the daemon's part.
        case [name]:
            return _perform(getattr(plan, name))
    raise OSError(f"what is {words}?")


def main() -> None:
    """After `lease SECONDS` the runner renews the lease by itself, until `lease 0`."""
    plan = _plan(json.loads(sys.argv[1]))
    lease = 0.0
    while True:
        if lease:
            _renew(plan, lease)
        readable, _, _ = select.select([0], [], [], RENEWAL_SECONDS)
        if readable:
            words = sys.stdin.readline().split()
            if not words:
                return
            try:
                if words[0] == "lease":
                    lease = float(words[1])
                    answer = None
                else:
                    answer = _obey(plan, words)
            except OSError as error:
                answer = str(error)
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
