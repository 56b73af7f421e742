"""The portal on three real nodes: its list with 100 and 10,000 peers, its memory, and a flood.

    python -m benchmarks.portal

It uses the cluster of `nefia dev --portal`, whose tunnel is stopped. OpenID Connect is loaded, but
its provider is never asked.
"""

from __future__ import annotations

import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from base64 import b64encode
from collections import Counter
from contextlib import suppress
from pathlib import Path

import httpx2
import trio

from nefia.admin.client import AdminClient
from nefia.config.parsing.writer import load_document
from tests.waiting import until

SIZES = (100, 10_000)
PAGES = {"list": "/", "search": "/?search=peer-7"}
REPEATS = 40
FLOOD_SECONDS, FLOOD_CONNECTIONS = 40, 300
OPENID = {"issuer": "http://127.0.0.1:9", "client_id": "nefia", "staff": ["*"]}


def portal_pid(root: Path) -> int | None:
    """Return the portal that has OpenID Connect."""
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            words = file.read_text()
            if "\0nefia.portal\0" in words and str(root) in words and "client_id" in words:
                return int(file.parent.name)
    return None


def peak_mb(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def enlarge(root: Path, nodes: list[dict]) -> None:
    """Give the tunnel room for all peers, and the portal a provider."""
    tunnel = root / "nefia-demo.conf"
    tunnel.write_text(tunnel.read_text().replace("/24", "/16"))
    for node in nodes:
        path = Path(node["state_dir"], "nefia.yaml")
        yaml, document = load_document(path.read_text())
        document["services"][-1]["openid"] = OPENID
        yaml.dump(document, path)
        os.kill(node["pid"], signal.SIGHUP)


def add_peers(admin: AdminClient, numbers: range) -> None:
    peers = [
        {
            "name": f"peer-{n}",
            "public_key": b64encode(os.urandom(31) + b"\0").decode(),
            "allowed_ips": [f"10.77.{1 + n // 250}.{1 + n % 250}/32"],
        }
        for n in numbers
    ]
    for first in range(0, len(peers), 100):
        assert not admin.call("tunnel_import", peers=peers[first : first + 100])["refused"]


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


def measure(root: Path, started: dict) -> None:
    url, link = started["portal_url"], started["sign_in_url"]
    leader = next(each for each in started["nodes"] if each["is_leader"])
    admin = AdminClient(Path(leader["state_dir"], "admin.sock"))
    browser = httpx2.Client(base_url=url, headers={"Origin": url}, trust_env=False)
    enlarge(root, started["nodes"])
    until(lambda: portal_pid(root) and answers(browser), "the portal with OpenID Connect")
    browser.post(link, data=dict(re.findall(r'name="(\w+)" value="(.*?)"', browser.get(link).text)))
    for before, size in zip((0, *SIZES), SIZES, strict=False):
        add_peers(admin, range(before, size))
        for name, path in PAGES.items():
            print(f"{name} with {size} peers: {median_ms(browser, path):.1f} ms", flush=True)
    pid, term = portal_pid(root), admin.call("status")["term"]
    print(f"memory: {peak_mb(pid):.0f} MB", flush=True)
    cookie = "; ".join(map("=".join, browser.cookies.items()))
    print(f"flood: {dict(trio.run(flood, httpx2.URL(url), cookie))}, at most {peak_mb(pid):.0f} MB")
    assert admin.call("status")["term"] == term, "the flood has caused a failover"
    until(lambda: answers(browser), "an answer after the flood")
    print("no failover, and the portal answers again")


def main() -> None:
    with tempfile.TemporaryDirectory() as root:
        dev = (sys.executable, "-m", "nefia", "dev", "--portal", "--directory", root, "-o", "json")
        with subprocess.Popen(dev, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
            try:
                measure(Path(root), json.loads(process.stdout.readline()))
            finally:
                process.terminate()


if __name__ == "__main__":
    main()
