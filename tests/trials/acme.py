"""The portal's certificate by ACME, on three real nodes and against pebble. It needs root.

python -m tests.trials.acme [failovers] [deaths] [refusals] [changes] [aging]
"""

from __future__ import annotations

import argparse
import re
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.manual.machines import CLUSTER, Machine, Site
from tests.opened import Opened
from tests.portal.pebble import FINALIZE, ORDER, STEPS, Pebble
from tests.waiting import until

NAME, VIRTUAL_IP = "vpn.example.test", "192.0.2.10"
RENEWAL_SECONDS = 150
"""A lost order costs a pause of a minute."""


class Trial(Opened):
    def __init__(self, life_seconds: int = 90 * 86_400) -> None:
        self._life_seconds = life_seconds

    def open(self, stack: ExitStack) -> None:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        self.site = site = stack.enter_context(Site(directory))
        ca, (first, *others) = site.spare, site.nodes
        ca.install("/etc/hosts", f"{VIRTUAL_IP} {NAME}\n")
        pebble = Pebble(directory / "pebble", ca.host, ca.outer_address, self._life_seconds)
        self.pebble = stack.enter_context(pebble)
        site.configure(first, CLUSTER)
        first.type(f"nefia tunnel init --virtual-ip {VIRTUAL_IP}/24")
        acme = f"--acme --acme-directory {pebble.url} --acme-ca {pebble.files.ca}"
        first.type(f"nefia portal init https://{NAME} {acme} --acme-email it@{NAME} --user nobody")
        first.type("nefia cluster init --tls")
        first.type("systemctl start nefia")
        self.await_new(None)
        for node in others:
            invitation = first.type(f"nefia cluster invite {node.node_id}")
            node.type(re.search("nefia cluster join .*", invitation)[0])
            node.type("systemctl start nefia")
        until(lambda: sum(it["voter"] for it in first.call("members")["members"]) == 3, "all vote")
        site.cluster.wait_healthy()

    def served(self) -> str | None:
        """Return the serial number of the certificate, if a visitor can verify it."""
        trust = ssl.create_default_context(cadata=self.pebble.root)
        with (
            ThreadPoolExecutor(1, initializer=self.site.router.move_thread_here) as there,
            suppress(OSError),
            there.submit(socket.create_connection, (VIRTUAL_IP, 443), 5).result() as plain,
            trust.wrap_socket(plain, server_hostname=NAME) as secure,
        ):
            return secure.getpeercert()["serialNumber"]

    def await_new(self, old: str | None) -> None:
        until(lambda: self.served() not in (old, None), "a renewal", RENEWAL_SECONDS, pause=0.5)

    def warnings(self) -> str:
        remarks = self.site.serving().status().get("remarks", ())
        return "; ".join(it["message"] for it in remarks if it["code"].startswith("portal_"))

    def replace(self, dead: Machine) -> None:
        assert self.site.serving() is not dead
        dead.type("systemctl start nefia")
        self.site.cluster.wait_healthy()

    def fail_over(self) -> None:
        (leader := self.site.serving()).kill()
        self.replace(leader)


def failovers() -> None:
    with Trial() as trial:
        serial, requests = trial.served(), trial.pebble.requests.copy()
        for _ in range(10):
            trial.fail_over()
            assert (trial.served(), trial.warnings()) == (serial, "")
        # A new portal reads the directory, to ask if the CA wants an early renewal.
        assert {*(trial.pebble.requests - requests)} <= {"dir"}
        assert requests[ORDER] == 1
        assert trial.site.serving().ask("portal_load_acme") is None, "the admin socket has the key"
        for node in trial.site.nodes:
            logs = [*node.state_dir.glob("**/raft.db/*")]
            assert logs
            assert not any(b"PRIVATE KEY" in each.read_bytes() for each in logs)
            assert "charset_normalizer" not in Path(f"/proc/{node.pid}/maps").read_text()
    print("ten failovers: the same certificate, and no request to the CA")


def deaths() -> None:
    with Trial() as trial:
        for step in STEPS:
            _die_at(trial, step)


def _die_at(trial: Trial, step: str) -> None:
    leader, old, before = trial.site.serving(), trial.served(), trial.pebble.requests.copy()
    is_dead, began = threading.Event(), time.monotonic()
    trial.pebble.instead_of_answer[step] = lambda: (leader.kill(), is_dead.set())
    # Despite its setting, pebble reuses one authorization in a hundred. A new account has none.
    leader.cli("portal", "renew", *(["--new-account"] if step == "chalZ" else []))
    assert is_dead.wait(RENEWAL_SECONDS)
    trial.replace(leader)
    assert trial.served()
    trial.await_new(old)
    made = trial.pebble.requests - before
    print(f"death at {step}: {made[ORDER]} orders, {time.monotonic() - began:.0f} s", flush=True)
    assert (made[FINALIZE], trial.warnings()) == (1, "")
    # An order is lost if nobody has heard of it, or nobody is there to answer its validation.
    assert made[ORDER] <= (2 if step in (ORDER, "chalZ") else 1)


def refusals() -> None:
    with Trial() as trial:
        pebble, old, leader = trial.pebble, trial.served(), trial.site.serving()
        block = ("unreachable", "to", VIRTUAL_IP)
        trial.site.spare.host.run("ip", "rule", "add", *block)
        leader.type("nefia portal renew --new-account")
        until(lambda: f"at {NAME}:80" in trial.warnings(), "status names port 80", pause=0.5)
        print(trial.warnings())
        trial.site.spare.host.run("ip", "rule", "delete", *block)

        pebble.retry_after, earliest = "45", time.monotonic() + 45
        leader.type("nefia portal renew")
        until(lambda: "rateLimited" in trial.warnings(), "status names the limit", pause=0.5)
        pebble.retry_after = ""
        assert "asked for a pause" in leader.type("nefia portal renew")
        assert trial.served() == old
        trial.fail_over()
        trial.await_new(old)
        assert time.monotonic() > earliest
        assert (pebble.requests[ORDER], trial.warnings()) == (4, "")
    print("refusals: the old certificate stays, and the next leader honours Retry-After")


def changes() -> None:
    with Trial() as trial:
        first, old = trial.site.nodes[0], trial.served()
        first.type("nefia snapshot save /var/backups/old.snap")
        first.type("nefia portal renew")
        trial.await_new(old)
        new = trial.served()
        first.type("nefia snapshot restore /var/backups/old.snap --yes")
        first.config.write_text(first.config.read_text().replace("it@", "ops@"))
        first.type("nefia config push --yes")
        keys = re.findall("[0-9a-f]{64}", first.type("nefia cert rotate-ca --dry-run"))
        first.type("nefia cert rotate-ca" + "".join(f" --confirm {key}" for key in keys))
        trial.fail_over()
        assert (trial.served(), trial.pebble.requests[ORDER]) == (new, 2)
    print("changes: a restore, a push and a CA rotation keep the newest certificate")


def aging() -> None:
    with Trial(life_seconds=90) as trial:
        old = trial.served()
        until(lambda: trial.served() != old, "a renewal", RENEWAL_SECONDS, pause=0.5)
        assert trial.served()
    print("aging: renewed by itself before it expired")


def main() -> None:
    trials = {each.__name__: each for each in (failovers, deaths, refusals, changes, aging)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*")
    for name in parser.parse_args().names or trials:
        trials[name]()


if __name__ == "__main__":
    main()
