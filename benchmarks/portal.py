"""The portal on three real nodes: its list with 100 and 10,000 peers, its memory, and a flood.

    python -m benchmarks.portal

It needs root. The hubs have the default timeouts, and the tunnel has all the peers. OpenID Connect
is loaded, but its provider is never asked.
"""

import os
import re
import statistics
import tempfile
import time
from base64 import b64encode
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx2
import trio

from benchmarks.measure import machine
from tests.lab.laptops import Tunnel
from tests.lab.machines.namespace import NamespaceMachine, namespaces
from tests.lab.site import Site
from tests.lab.tunnels import PORT
from tests.waiting import until

SIZES = (100, 10_000)
PAGES = {"list": "/", "search": "/?search=peer-7"}
REPEATS = 40
FLOOD_SECONDS, FLOOD_CONNECTIONS = 40, 300
LISTEN = "127.0.0.1:8080"
OPENID = {"issuer": "http://127.0.0.1:9", "client_id": "nefia", "staff": ["*"]}


def form(site: Site) -> NamespaceMachine:
    """Start the hubs, and return the one that runs the tunnel and the portal."""
    tunnel = Tunnel(site.directory, prefix=16).service(endpoint=f"192.0.2.10:{PORT}")
    portal = {"url": f"http://{LISTEN}", "listen": LISTEN, "user": "nobody", "openid": OPENID}
    return site.form(tunnel, {"name": "portal", "kind": "portal", "edit_access": True, **portal})


def portal_pid(hub: NamespaceMachine) -> int:
    for pid in hub.host.processes():
        with suppress(OSError):
            if "\0nefia.portal\0" in Path(f"/proc/{pid}/cmdline").read_text():
                return pid
    raise AssertionError("the portal does not run")


def peak_mb(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def add_peers(hub: NamespaceMachine, numbers: range, groups: int = 0) -> None:
    peers = [
        {
            "name": f"peer-{n}",
            "public_key": b64encode(os.urandom(31) + b"\0").decode(),
            "allowed_ips": [f"10.77.{1 + n // 250}.{1 + n % 250}/32"],
        }
        for n in numbers
    ]
    for number, peer in enumerate(peers if groups else ()):
        peer["group"] = f"g{number % groups}"
    for first in range(0, len(peers), 100):
        part = peers[first : first + 100]
        assert not hub.call("tunnel_import", peers=part, wait=part[-1] is peers[-1])["refused"]


def answers(browser: httpx2.Client) -> bool:
    with suppress(httpx2.HTTPError):
        return browser.get("/").status_code < 500
    return False


def median_ms(browser: httpx2.Client, path: str) -> float:
    times = []
    for _ in range(REPEATS):
        began = time.perf_counter()
        assert "peer-" in browser.get(path).text
        times.append(time.perf_counter() - began)
    return statistics.median(times) * 1000


async def flood(url: httpx2.URL, cookie: str) -> Counter[str]:
    """Ask for the list as an administrator, from ever new addresses, which no rate limit stops."""
    codes: Counter[str] = Counter()

    async def ask() -> None:
        while True:
            client = ".".join(map(str, (10, *os.urandom(3))))
            headers = (
                f"Host: {url.netloc.decode()}\r\nX-Forwarded-For: {client}\r\nCookie: {cookie}"
            )
            answer = b""
            with suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream(url.host, url.port) as stream:
                    await stream.send_all(f"GET / HTTP/1.1\r\n{headers}\r\n\r\n".encode())
                    answer = await stream.receive_some()
            codes[answer[9:12].decode() or "closed"] += 1

    with trio.move_on_after(FLOOD_SECONDS):
        async with trio.open_nursery() as nursery:
            for _ in range(FLOOD_CONNECTIONS):
                nursery.start_soon(ask)
    return codes


def sign_in(hub: NamespaceMachine) -> httpx2.Client:
    """Move this thread to the hub's machine, and return an administrator's browser there."""
    hub.host.move_thread_here()
    url, link = f"http://{LISTEN}", hub.call("sign_in_link")["url"]
    browser = httpx2.Client(base_url=url, headers={"Origin": url}, trust_env=False)
    browser.post(link, data=dict(re.findall(r'name="(\w+)" value="(.*?)"', browser.get(link).text)))
    return browser


def measure(hub: NamespaceMachine) -> None:
    browser = sign_in(hub)
    for before, size in zip((0, *SIZES), SIZES, strict=False):
        add_peers(hub, range(before, size))
        assert len(hub.host.run("wg", "show", "wg0", "peers").split()) == size
        for name, path in PAGES.items():
            print(f"{name} with {size} peers: {median_ms(browser, path):.1f} ms", flush=True)
    pid, term = portal_pid(hub), hub.status()["term"]
    print(f"memory: {peak_mb(pid):.0f} MB", flush=True)
    cookie = "; ".join(map("=".join, browser.cookies.items()))
    print(
        f"flood: {dict(trio.run(flood, browser.base_url, cookie))}, at most {peak_mb(pid):.0f} MB"
    )
    assert hub.status()["term"] == term, "the flood has caused a failover"
    assert not any(each["failures"] for each in hub.status()["services"])
    until(lambda: answers(browser), "an answer after the flood")
    print("no failover, no restart, and the portal answers again")


def main() -> None:
    print(f"{machine()}\n", flush=True)
    with (
        tempfile.TemporaryDirectory() as directory,
        Site(Path(directory), namespaces(raft={})) as site,
    ):
        hub = form(site)
        with ThreadPoolExecutor(1) as visitor:
            visitor.submit(measure, hub).result()


if __name__ == "__main__":
    main()
