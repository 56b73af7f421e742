"""Measure how importing, listing and starting a hub scale with the number of peers.

    python -m benchmarks.tunnel [--peers 10 1000 10000] [--rounds 3]

It needs root. One node runs in a network namespace, and each round measures every size. The peers
come from the hub's own file, as when a hub moves to nefia. Commands are timed as whole processes.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from ipaddress import IPv4Address
from pathlib import Path

from benchmarks.measure import positive
from nefia.tls.tunnel_keys import new_preshared_key, new_private_key, public_key_of
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host
from tests.lab.tunnels import write_tunnel
from tests.waiting import until

PATIENCE_SECONDS = 600


def timed(action: Callable[[], object]) -> float:
    began = time.perf_counter()
    action()
    return time.perf_counter() - began


def measure(directory: Path, count: int) -> dict[str, float]:
    peers = [
        {
            "PublicKey": public_key_of(new_private_key()),
            "PresharedKey": new_preshared_key(),
            "AllowedIPs": str(IPv4Address("10.77.0.2") + number),
        }
        for number in range(count)
    ]
    own = {"PrivateKey": new_private_key(), "ListenPort": "51820", "Address": "10.77.0.1/16"}
    file = write_tunnel(directory, own | {"PostUp": "true"}, *peers)
    with Host() as host:
        daemon = Daemon(directory, "node-1", "127.0.0.1:9700", prefix=host.prefix)
        service = {"name": "wg0", "kind": "wireguard", "config": str(file), "start_timeout": "5m"}
        daemon.configure(services=[service])

        def await_hub() -> None:
            def runs() -> bool:
                return bool(daemon.status()["services"][0]["state"] == "running")

            until(runs, "the hub runs", PATIENCE_SECONDS)

        def command(*words: str) -> None:
            done = daemon.cli("tunnel", *words, timeout=PATIENCE_SECONDS)
            assert done.returncode == 0, done.stderr
            assert done.stdout.count("\n") > count

        def start() -> None:
            daemon.call("service_start", PATIENCE_SECONDS, name="wg0")
            await_hub()

        with Cluster([daemon]).form():
            await_hub()
            seconds = {"import": timed(lambda: command("import", str(file)))}
            seconds["list"] = timed(lambda: command("list"))
            daemon.call("service_stop", PATIENCE_SECONDS, name="wg0")
            seconds["start"] = timed(start)
            assert len(host.run("wg", "show", "wg0", "peers").split()) == count
            daemon.stop()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[10, 1000, 10_000])
    parser.add_argument("--rounds", type=positive, default=3)
    options = parser.parse_args()
    results: dict[int, list[dict[str, float]]] = {count: [] for count in options.peers}
    for _ in range(options.rounds):
        for count, rounds in results.items():
            with tempfile.TemporaryDirectory() as directory:
                rounds.append(measure(Path(directory), count))
    print("| peers | import | list | start |\n|---|---|---|---|")
    for count, rounds in results.items():
        medians = (statistics.median(each[name] for each in rounds) for name in rounds[0])
        print(f"| {count:,} | {' | '.join(f'{seconds:.2f} s' for seconds in medians)} |")


if __name__ == "__main__":
    main()
