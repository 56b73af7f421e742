"""One hub, with a way to call each of its interfaces."""

import json
import re
import resource
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx2

import nefia
from benchmarks.idle import cpu_seconds
from benchmarks.portal import form, portal_pid, sign_in
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.opened import Opened

PATIENCE_SECONDS = 900
HTTP = "127.0.0.1:9780"
STATE_LIMIT_MIB = 224
"""The default limit of a machine with 1 GB. It grows with the scale."""


class Hub(Opened):
    """`scale` is the multiple of the usual size that it is filled to."""

    def __init__(self, scale: int) -> None:
        self.scale = scale
        self._filled: set[object] = set()
        self._cpu: dict[int, float] = {}

    def open(self, stack: ExitStack) -> None:
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        site = stack.enter_context(Site(self.directory, namespaces(), count=1))
        for machine in site.machines:
            machine.configure(
                http={"listen": HTTP}, state_limit=f"{self.scale * STATE_LIMIT_MIB}MiB"
            )
        self.node = form(site)
        self.client = nefia.Client(self.node.socket, timeout=PATIENCE_SECONDS)
        self._thread = stack.enter_context(ThreadPoolExecutor(1))
        self._http = stack.enter_context(httpx2.Client(base_url=f"http://{HTTP}", trust_env=False))
        self.sign_in()
        self._mcp = stack.enter_context(
            subprocess.Popen(
                self.node.argv("mcp", "serve"),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
            )
        )
        stack.callback(self._mcp.terminate)
        client = {"name": "benchmark", "version": "1"}
        self._rpc("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client)
        self._send({"method": "notifications/initialized"})

    def sign_in(self) -> None:
        """Sign in to the portal. Call it again after the services have restarted."""
        self._browser = self.on_its_machine(lambda: sign_in(self.node))
        self._browser.timeout = httpx2.Timeout(PATIENCE_SECONDS)
        home = self.on_its_machine(lambda: self._browser.get("/").text)
        self._csrf = re.findall(r'name="csrf" value="(.*?)"', home)[0]
        self._pids = [self.node.pid, portal_pid(self.node)]

    def on_its_machine[T](self, call: Callable[[], T]) -> T:
        """Call in the thread that is in the hub's network namespace."""
        return self._thread.submit(call).result()

    def fill(self, fills: Iterable[Callable[[Hub], None]]) -> None:
        """Call those of `fills` that have not been called yet."""
        for fill in fills:
            if fill not in self._filled:
                self._filled.add(fill)
                fill(self)

    def ping_ms(self) -> float:
        began = time.perf_counter()
        self.node.call("kv_connect", PATIENCE_SECONDS)
        return 1000 * (time.perf_counter() - began)

    def cpu_seconds(self) -> float:
        """Return the CPU time of this thread, of the ended commands and of the hub's processes."""
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        for pid in (*self._pids, self._mcp.pid):
            with suppress(OSError):  # A restore ends the portal's process.
                self._cpu[pid] = cpu_seconds(pid)
        return time.thread_time() + commands.ru_utime + commands.ru_stime + sum(self._cpu.values())

    # The interfaces. Each raises unless the call has succeeded.

    def command(self, *words: str) -> None:
        """A word that begins with `./` is a file in `directory`."""
        words = [str(self.directory / it) if it.startswith("./") else it for it in words]
        done = subprocess.run(self.node.argv(*words), capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-1000:] + done.stderr

    def page(self, path: str, **fields: str) -> None:
        """Open a page of the portal, or submit its form."""
        if fields:
            answer = self._browser.post(path, data=fields | {"csrf": self._csrf})
        else:
            answer = self._browser.get(path)
        assert answer.status_code == 200, (path, answer.status_code, answer.text)

    def http(self, path: str) -> None:
        self._http.get(path).raise_for_status()

    def tool(self, name: str, **arguments: object) -> None:
        result = self._rpc("tools/call", name=f"nefia.{name}", arguments=arguments)
        assert not result.get("isError"), result

    def _rpc(self, method: str, **params: object) -> Any:
        self._send({"id": 1, "method": method, "params": params})
        return json.loads(self._mcp.stdout.readline())["result"]

    def _send(self, message: dict[str, object]) -> None:
        self._mcp.stdin.write(json.dumps({"jsonrpc": "2.0"} | message).encode() + b"\n")
        self._mcp.stdin.flush()
