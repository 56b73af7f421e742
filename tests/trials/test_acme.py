"""The portal's certificate by ACME, on three real nodes and against pebble."""

import re
import socket
import ssl
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.hosts import needs
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard
from tests.manual.machines import manual_site
from tests.portal.pebble import FINALIZE, ORDER, STEPS, Pebble
from tests.trials.portal_company import watch_portal
from tests.waiting import until

pytestmark = [needs_wireguard, needs("pebble")]

NAME = "vpn.example.test"
RENEWAL_SECONDS = 150
"""A lost order costs a pause of a minute."""


class AcmePortal:
    """Forms a hub whose portal gets its certificate from a CA on the same network."""

    def __init__(self, site: Site, life_seconds: int = 90 * 86_400) -> None:
        self.site = site
        self.visitor = site.add_host(1)
        self.ca = site.add_host(50)
        self.ca.shell(f"echo {VIRTUAL_IP} {NAME} >/run/hosts", "mount --bind /run/hosts /etc/hosts")
        pebble = Pebble(site.directory / "pebble", self.ca, "192.0.2.50", life_seconds)
        self.pebble = site.add(pebble)
        first, *others = site.machines
        first.init_hub()
        acme = f"--acme --acme-directory {pebble.url} --acme-ca {pebble.files.ca}"
        first.type(f"nefia portal init https://{NAME} {acme} --acme-email it@{NAME} --user nobody")
        first.found()
        self.await_new(None)
        for node in others:
            node.join(first)
        site.cluster.wait_healthy()
        watch_portal(site)

    def served(self) -> str | None:
        """Return the serial number of the certificate, if a visitor can verify it."""
        trust = ssl.create_default_context(cadata=self.pebble.root)
        with (
            suppress(OSError),
            self.visitor.call(socket.create_connection, (VIRTUAL_IP, 443), 5) as plain,
            trust.wrap_socket(plain, server_hostname=NAME) as secure,
        ):
            return secure.getpeercert()["serialNumber"]

    def await_new(self, old: str | None) -> None:
        until(lambda: self.served() not in (old, None), "a renewal", RENEWAL_SECONDS, pause=0.5)

    def warnings(self) -> str:
        remarks = self.site.serving().status().get("remarks", ())
        return "; ".join(it["message"] for it in remarks if it["code"].startswith("portal_"))


@pytest.fixture
def site(tmp_path):
    with manual_site(tmp_path) as opened:
        yield opened


def fail_over(site: Site) -> None:
    with faults.kill(site.serving()):
        site.serving()
    site.cluster.wait_healthy()


@pytest.mark.executes
def test_ten_failovers_keep_the_certificate_and_order_nothing(site: Site):
    portal = AcmePortal(site)
    serial = portal.served()
    requests = portal.pebble.requests.copy()
    for _ in range(10):
        fail_over(site)
        assert (portal.served(), portal.warnings()) == (serial, "")
    # A new portal reads the directory, to ask if the CA wants an early renewal.
    assert {*(portal.pebble.requests - requests)} <= {"dir"}
    assert requests[ORDER] == 1
    assert site.serving().ask("portal_load_acme") is None, "the admin socket has the key"
    for node in site.machines:
        logs = [*node.state_dir.glob("**/raft.db/*")]
        assert logs
        assert not any(b"PRIVATE KEY" in each.read_bytes() for each in logs)
        assert "charset_normalizer" not in Path(f"/proc/{node.pid}/maps").read_text()


def test_the_next_leader_finishes_a_renewal_that_was_cut_off_at_any_step(site: Site):
    portal = AcmePortal(site)
    for step in STEPS:
        print(f"the leader dies at {step}")
        _die_at(site, portal, step)


def _die_at(site: Site, portal: AcmePortal, step: str) -> None:
    leader = site.serving()
    old = portal.served()
    before = portal.pebble.requests.copy()
    is_dead = threading.Event()
    portal.pebble.instead_of_answer[step] = lambda: (leader.kill(), is_dead.set())
    # Despite its setting, pebble reuses one authorization in a hundred. A new account has none.
    leader.cli("portal", "renew", *(["--new-account"] if step == "chalZ" else []))
    assert is_dead.wait(RENEWAL_SECONDS), "the renewal has not come to this step"
    site.serving(but=leader)
    leader.start()
    site.cluster.wait_healthy()
    assert portal.served()
    portal.await_new(old)
    made = portal.pebble.requests - before
    assert (made[FINALIZE], portal.warnings()) == (1, "")
    # An order is lost if nobody has heard of it, or nobody is there to answer its validation.
    assert made[ORDER] <= (2 if step in (ORDER, "chalZ") else 1)


def test_a_refusal_keeps_the_certificate_and_the_next_leader_honours_retry_after(site: Site):
    portal = AcmePortal(site)
    pebble = portal.pebble
    old = portal.served()
    leader = site.serving()
    block = ("unreachable", "to", VIRTUAL_IP)
    portal.ca.run("ip", "rule", "add", *block)
    leader.type("nefia portal renew --new-account")
    until(lambda: f"at {NAME}:80" in portal.warnings(), "status names port 80", pause=0.5)
    print(portal.warnings())
    portal.ca.run("ip", "rule", "delete", *block)

    pebble.retry_after = "45"
    earliest = time.monotonic() + 45
    leader.type("nefia portal renew")
    until(lambda: "rateLimited" in portal.warnings(), "status names the limit", pause=0.5)
    pebble.retry_after = ""
    assert "asked for a pause" in leader.type("nefia portal renew")
    assert portal.served() == old
    fail_over(site)
    portal.await_new(old)
    assert time.monotonic() > earliest
    assert (pebble.requests[ORDER], portal.warnings()) == (4, "")


def test_a_restore_a_push_and_a_ca_rotation_keep_the_newest_certificate(site: Site):
    portal = AcmePortal(site)
    first = site.machines[0]
    old = portal.served()
    first.type("nefia snapshot save /var/backups/old.snap")
    first.type("nefia portal renew")
    portal.await_new(old)
    new = portal.served()
    first.type("nefia snapshot restore /var/backups/old.snap --yes")
    first.config.write_text(first.config.read_text().replace("it@", "ops@"))
    first.type("nefia config push --yes")
    keys = re.findall("[0-9a-f]{64}", first.type("nefia cert rotate-ca --dry-run"))
    first.type("nefia cert rotate-ca" + "".join(f" --confirm {key}" for key in keys))
    fail_over(site)
    assert (portal.served(), portal.pebble.requests[ORDER]) == (new, 2)


def test_it_is_renewed_by_itself_before_it_expires(site: Site):
    portal = AcmePortal(site, life_seconds=90)
    old = portal.served()
    until(lambda: portal.served() != old, "a renewal", RENEWAL_SECONDS, pause=0.5)
    assert portal.served()
