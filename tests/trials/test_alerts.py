"""From `nefia setup` to a mail about each kind of outage. It needs root and a loop device.

Three Debian machines run the shipped units. The mail server is aiosmtpd, with STARTTLS and a login.
The chat and the heartbeat's monitor are the mocks of `tests.alerts.servers`. All machines' files
are on one ext4, so that a freeze stalls their whole disks. It also runs pebble, tinyproxy and sshd.
"""

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.alerts.proxy import PAGE, PROXY, block, start_proxy
from tests.alerts.servers import HOOK, PASSWORD, PING, Mail, MailServer, WebServer, tls_of
from tests.lab import faults
from tests.lab.company import NAME, SERVER, Company
from tests.lab.disks import frozen, small_disk
from tests.lab.first_hub import DIALOGUE, answer_setup, preset_timeouts, printed_joins
from tests.lab.hosts import needs
from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.procedures import MANUAL, VIRTUAL_IP, edit, lead_with
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import on_one_host
from tests.manual.pages import program
from tests.services.reactor.certificates import certified
from tests.trials.nightly_backup import INSTALL_SSH, RUN_ONCE, SET_AGE, START_TIMER, Store, recorded
from tests.waiting import until

pytestmark = needs("pebble")

MAIL_SECONDS = 30.0
"""The goal for the mail about a dead leader, with the default timeouts."""
PATIENCE_SECONDS = 240.0
QUIET_SECONDS = 45.0
"""No further mail may come within this time. It covers the turns of all three servers."""
SECRETS = (PASSWORD, HOOK, PING)
CA_KEY = "etc/nefia/cluster-ca-key.pem"


class Inboxes:
    """The company's server runs a mail server, a chat and the heartbeat's monitor."""

    def __init__(self, company: Company) -> None:
        site = company.site
        self._files = certified(site.directory / "mail", SERVER)
        tls = tls_of(self._files)
        self.mail = company.server.call(site.add, MailServer(SERVER, tls))
        self.web = company.server.call(site.add, WebServer(SERVER))
        self.cloud = company.server.call(site.add, WebServer(SERVER, tls))
        """A chat that only the proxy may reach."""
        self._read = 0

    def install_ca(self, machine: NspawnMachine) -> None:
        shutil.copy(self._files.ca, machine.root / "usr/local/share/ca-certificates/office.crt")
        machine.run("update-ca-certificates")

    def mails_until(self, subject: str, quiet_seconds: float = QUIET_SECONDS) -> list[Mail]:
        """Wait for a mail with this in its subject, and a while longer. Return all new ones."""

        def new() -> list[Mail]:
            return self.mail.mails[self._read :]

        try:
            until(lambda: any(subject in it.subject for it in new()), subject, PATIENCE_SECONDS)
            time.sleep(quiet_seconds)
        finally:
            for mail in (mails := new()):
                print(
                    f"A mail, {time.monotonic() - mail.at:.0f} s ago: {mail.subject}\n{mail.text}"
                )
        self._read += len(mails)
        return mails

    def one_mail(self, subject: str, quiet_seconds: float = QUIET_SECONDS) -> Mail:
        mails = self.mails_until(subject, quiet_seconds)
        assert len(mails) == 1, f"several mails have come: {[it.subject for it in mails]}"
        return mails[0]


@pytest.fixture(scope="module")
def site(debian: str, image: Path) -> Iterator[Site]:
    kind = nspawn(Path(f"{image}:{with_packages(debian, 'ssh', INSTALL_SSH)}"))
    with (
        scratch() as directory,
        small_disk(directory / "disk", mib=2048),
        Site(directory / "disk", kind, network=MANUAL) as site,
        on_one_host(site.machines, VIRTUAL_IP),
    ):
        yield site


@pytest.fixture(scope="module")
def company(site: Site) -> Company:
    return Company(site)


@pytest.fixture(scope="module")
def inboxes(site: Site, company: Company, timeouts) -> Inboxes:
    """The mail is set up by the last question of `setup`, before the other machines join."""
    inboxes = Inboxes(company)
    for machine in site.machines:
        inboxes.install_ca(machine)
    first, *others = site.machines
    company.trust_pebble(first)
    preset_timeouts(first, timeouts)
    with_alerts = f"{DIALOGUE.rstrip()} y\nThe URL: {inboxes.mail.url()}"
    told = answer_setup(company, first, shown=with_alerts)
    assert PASSWORD not in told
    for machine, command in zip(others, printed_joins(told), strict=True):
        machine.type(command)
    site.healthy()
    others[0].type(f"echo {inboxes.web.chat_url} | nefia alerts add")
    others[1].type(f"echo {inboxes.web.ping_url} | nefia alerts add --heartbeat")
    assert "mattermost" in first.type("nefia alerts list")
    site.add_client(VIRTUAL_IP)
    site.healthy()
    assert inboxes.one_mail("test", 20).subject == f"{NAME}: a test of the alerts"
    return inboxes


def stores(machine: NspawnMachine, text: str) -> bool:
    files = filter(Path.is_file, machine.root.glob("var/lib/nefia/**/*"))
    return any(text.encode() in each.read_bytes() for each in files)


def assert_secrets_are_kept(site: Site, inboxes: Inboxes) -> None:
    alerts = [*inboxes.web.posts, *(each.text for each in inboxes.mail.mails)]
    for secret in SECRETS:
        assert not [text for text in alerts if secret in text], "an alert has a secret"
        for machine in site.machines:
            assert secret not in machine.journal(), f"{machine} has logged a secret"
            assert not stores(machine, secret), f"{machine} has a secret in its state"


def test_a_lost_leader_causes_one_alert_and_one_all_clear(site: Site, inboxes: Inboxes, timeouts):
    leader = site.healthy()
    posts = len(inboxes.web.posts)
    with faults.power_loss(leader) as began:
        mail = inboxes.one_mail(f"{leader} is down")
        print(f"RESULT the mail about the leader came after {mail.at - began:.1f} s")
        is_patient = bool(timeouts)
        assert is_patient or mail.at - began < MAIL_SECONDS
        assert f"Clients are served by {site.leader()}" in mail.text
    inboxes.one_mail("all clear")
    down, clear = inboxes.web.posts[posts:]
    assert "down" in down
    assert "all clear" in clear
    assert all(stores(each, "is down") for each in site.machines), "no secret would be found"
    assert_secrets_are_kept(site, inboxes)


def test_the_last_machine_tells_that_it_has_no_leader(site: Site, inboxes: Inboxes):
    leader = site.healthy()
    survivor, other = site.others(leader)
    with faults.power_loss(leader) as began, faults.power_loss(other):
        mail = inboxes.one_mail(f"{survivor} has no leader")
        print(f"RESULT the survivor's mail came after {mail.at - began:.1f} s")
        assert max(inboxes.web.pings) < began + 5, "the monitor has heard of a site that is down"
    assert "all clear" in inboxes.mails_until("all clear")[-1].subject
    assert max(inboxes.web.pings) > mail.at, "the heartbeat has not returned"
    assert_secrets_are_kept(site, inboxes)


def test_stalled_disks_cause_an_alert_and_no_election(site: Site, inboxes: Inboxes):
    """An idle cluster writes nothing, so one change is asked for."""
    leader = site.healthy()
    term = leader.status()["term"]
    began = time.monotonic()
    with frozen(site.directory):
        leader.type("nefia queue push 1", fails=True)
        mail = inboxes.one_mail("can store no changes")
    print(f"RESULT the mail about the disks came after {mail.at - began:.1f} s")
    inboxes.one_mail("all clear")
    assert site.healthy().status()["term"] == term
    assert_secrets_are_kept(site, inboxes)


@needs("tinyproxy")
def test_behind_a_proxy_a_test_passes_exactly_if_the_real_alert_arrives(
    site: Site, company: Company, inboxes: Inboxes
):
    """Alone, node-3 must send by itself."""
    first, second, third = site.machines
    start_proxy(company, inboxes.cloud.port)

    def give_proxy(machine: NspawnMachine) -> None:
        machine.write("etc/systemd/system/nefia.service.d/proxy.conf", program(PAGE, "proxy.conf"))
        machine.type("systemctl daemon-reload && systemctl restart nefia")

    def has_chat_heard() -> bool:
        return any("node-3 has no leader" in each for each in inboxes.cloud.posts)

    adding = f"echo {inboxes.cloud.chat_url} | https_proxy={PROXY} nefia alerts add --name cloud"
    assert "this shell's https_proxy" in first.type(adding, fails=True)
    assert inboxes.cloud.posts == []
    for machine in (first, second):
        give_proxy(machine)
        site.healthy()
    lead_with(site, first)
    assert "failed on node-3 for cloud" in first.type(adding, fails=True)
    assert "failed on node-3 for cloud" in second.type("nefia alerts test", fails=True)
    for machine in (second, first):
        machine.stop()
    inboxes.mails_until("node-3 has no leader", 10)
    assert not has_chat_heard()

    # Now node-3 has the proxy, and the mail server's firewall refuses it.
    block(company, "mail", f"ip saddr {third.ip} tcp dport {inboxes.mail.port}")
    give_proxy(third)
    mails = len(inboxes.mail.mails)
    assert "node-1 is untested" in third.type("nefia alerts test cloud")
    third.type("nefia alerts test email", fails=True)
    until(has_chat_heard, "the alert comes through the proxy", PATIENCE_SECONDS)
    time.sleep(10)
    assert len(inboxes.mail.mails) == mails, "a mail has come although its test failed"
    company.server.run("nft", "delete table ip mail")
    for machine in (first, second):
        machine.start()
    assert "untested" not in site.healthy().type("nefia alerts test")
    inboxes.mails_until("test")


@needs("sshd", "ssh-keygen")
def test_the_nightly_backup_is_watched_and_restores_a_lost_site(
    site: Site, company: Company, inboxes: Inboxes
):
    """It destroys the machines, so it comes last. A night takes 20 s here."""
    holder, leader, _ = site.machines
    store = Store(company)
    for machine in site.machines:
        store.equip(machine)
        for command in (START_TIMER, SET_AGE, RUN_ONCE):
            machine.type(command)
    assert recorded(holder) == [("node-1", [])]

    lead_with(site, leader)
    leader.type('nefia backup /root/by-hand.age --recipient "$(cat /root/backup.pub)"')
    assert recorded(leader)[-1] == ("node-2", ["ca_key"])
    leader.type("nefia tunnel add after-the-move")
    for machine in site.machines:
        edit(machine, "03:30", "*:*:0/20\nAccuracySec=1s", "etc/systemd/system/nefia-backup.timer")
        machine.type("systemctl daemon-reload && systemctl restart nefia-backup.timer")
    until(
        lambda: recorded(leader)[-1] == ("node-1", []),
        "the timer's backup",
        PATIENCE_SECONDS,
        pause=5,
    )
    leader.type("nefia cluster status -o wide | grep Backup")

    leader.type(SET_AGE.replace("26h", "50s"))
    store.lose_disk()
    assert "[backup_overdue]" in inboxes.mails_until("backup is overdue", 0)[-1].text
    leader.type("nefia cluster backups && nefia cluster status --check")
    store.repair()
    inboxes.mails_until("all clear", 0)
    made = len(store.files()) + 1  # One may be under way, with the notice still in its history.
    until(lambda: len(store.files()) > made, "a backup after the all-clear", PATIENCE_SECONDS)

    [client] = site.observer.clients
    client.leave(because="all machines are destroyed")
    ca_key = (holder.root / CA_KEY).read_bytes()
    for machine in site.machines:
        machine.switch_off()
    told = len(inboxes.mail.mails)
    new = site.add_machine("node-1", number=21)
    inboxes.install_ca(new)
    shutil.copy(store.files()[-1], new.root / "nefia.age")
    shutil.copy(store.key, new.root / "backup.key")
    digest = "--sha256 $(sha256sum <nefia.age | cut -c-64)"
    new.type(f"nefia restore nefia.age --identity backup.key {digest} --addr {new.ip}:9700 --yes")
    new.type("systemctl enable --now nefia")
    assert (new.root / CA_KEY).read_bytes() == ca_key
    assert "after-the-move" in site.leader().type("nefia tunnel list")
    until(
        lambda: any("[backup_overdue]" in each.text for each in inboxes.mail.mails[told:]),
        "the new cluster asks for backups",
        PATIENCE_SECONDS,
    )
