"""From `nefia setup` to a mail about each kind of outage. It needs root and a loop device.

    python -m tests.trials.alerts [--release NAME] [--patient] [STEP ...]

Three Debian machines run the shipped units. The mail server is aiosmtpd, with STARTTLS and a login.
The chat and the heartbeat's monitor are the mocks of `tests.alerts.servers`. All machines' files
are on one ext4, so that a freeze stalls their whole disks. It also runs pebble, tinyproxy and sshd.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.alerts.proxy import PAGE, PROXY, block, start_proxy
from tests.alerts.servers import HOOK, PASSWORD, PING, Mail, MailServer, WebServer, tls_of
from tests.lab.daemon import PATIENT
from tests.lab.disks import frozen
from tests.lab.machines.images import image_of_checkout, scratch, with_packages
from tests.lab.machines.nspawn import COMMAND_SECONDS, Machine
from tests.manual.pages import program
from tests.services.reactor.certificates import certified
from tests.trials import nightly_backup
from tests.trials.company import GATEWAY, NAME, SERVER, Company
from tests.trials.first_hub import DIALOGUE, JOIN
from tests.trials.hub import status_of
from tests.waiting import until

DISK_BYTES = 2 << 30
MAIL_SECONDS = 30.0
"""The goal for the mail about a dead leader, with the default timeouts."""
PATIENCE_SECONDS = 240.0
QUIET_SECONDS = 45.0
"""No further mail may come within this time. It covers the turns of all three servers."""
SECRETS = (PASSWORD, HOOK, PING)
CA_KEY = "etc/nefia/cluster-ca-key.pem"


class Office(Company):
    """The office's server also runs the mail server, the chat and the monitor."""

    is_patient = False

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        self.files = certified(self.directory / "mail", SERVER)
        tls = tls_of(self.files)
        there = stack.enter_context(ThreadPoolExecutor(1, initializer=self.remote.move_thread_here))
        self.mail = there.submit(lambda: stack.enter_context(MailServer(SERVER, tls))).result()
        self.web = there.submit(lambda: stack.enter_context(WebServer(SERVER))).result()
        self.cloud = there.submit(lambda: stack.enter_context(WebServer(SERVER, tls))).result()
        """A chat that only the proxy may reach."""
        self._read = 0

    def add(self, name: str, address: str = "") -> Machine:
        machine = super().add(name, address)
        shutil.copy(self.files.ca, machine.root / "usr/local/share/ca-certificates/office.crt")
        machine.run("update-ca-certificates")
        return machine

    def switch_on(self, machine: Machine) -> None:
        super().switch_on(machine)
        machine.host.run("ip", "route", "replace", "default", "via", GATEWAY)

    def answers(self) -> bool:
        return True  # No device is connected.

    def mails_until(self, subject: str, quiet_seconds: float = QUIET_SECONDS) -> list[Mail]:
        """Wait for a mail with this in its subject, and a while longer. Return all new ones."""

        def new() -> list[Mail]:
            return self.mail.mails[self._read :]

        try:
            until(lambda: any(subject in it.subject for it in new()), subject, PATIENCE_SECONDS)
            time.sleep(quiet_seconds)
        finally:
            for mail in (mails := new()):
                self.say(f"a mail, {time.monotonic() - mail.at:.0f} s ago: {mail.subject}")
                print("".join(f"{'':11}{line}\n" for line in mail.text.splitlines()), flush=True)
        self._read += len(mails)
        return mails


def converse(machine: Machine, command: str, answers: dict[str, str]) -> str:
    """Run a command on a terminal, and type each answer once its question is shown."""
    keyboard, terminal = os.openpty()
    argv = (*machine.prefix, "sh", "-c", f"exec {command}")
    with open(keyboard, "r+b", 0) as keys:
        with open(terminal, "r+b", 0) as tty:
            process = subprocess.Popen(
                argv, stdin=tty, stdout=tty, stderr=tty, start_new_session=True
            )
        shown, waiting = "", [*answers.items()]
        while chunk := _read(keys.read):
            shown += chunk.decode().replace("\r", "")
            if waiting and waiting[0][0] in shown.rpartition("\n")[2]:
                time.sleep(0.5)  # A hidden prompt first discards what was typed ahead.
                keys.write(f"{waiting.pop(0)[1]}\n".encode())
    print(shown, flush=True)
    assert (process.wait(COMMAND_SECONDS), waiting) == (0, [])
    return shown


def _read(read: Callable[[int], bytes]) -> bytes:
    try:
        return read(4096)
    except OSError:  # The command has closed its terminal.
        return b""


def set_up(office: Office) -> None:
    """The mail is set up by the last question of `setup`, before the other machines join."""
    first, *others = (office.add(f"node-{n}") for n in (1, 2, 3))
    if office.is_patient:
        raft = f"cluster:\n  raft: {json.dumps(PATIENT)}\n"
        (first.root / "etc/nefia/nefia.yaml").write_text(raft)
    lines = DIALOGUE.replace("Let's Encrypt", office.pebble.url).splitlines()
    answers = {question: it.strip() for question, it in (line.rsplit(":", 1) for line in lines)}
    answers |= {"Set up alerts now? [y/N]": "y", "The URL": office.mail.url()}
    told = converse(first, f"nefia setup {office.ca_options}", answers)
    assert PASSWORD not in told
    joins = re.findall(JOIN.replace("TOKEN", r"\S+"), told)
    for machine, command in zip(others, joins, strict=True):
        office.type(machine, command)
    office.settled()
    office.type(others[0], f"echo {office.web.chat_url} | nefia alerts add")
    office.type(others[1], f"echo {office.web.ping_url} | nefia alerts add --heartbeat")
    assert "mattermost" in office.type(first, "nefia alerts list")
    office.settled()
    [test] = office.mails_until("test", 20)
    assert test.subject == f"{NAME}: a test of the alerts"


def lose_leader(office: Office) -> None:
    leader, posts = office.settled(), len(office.web.posts)
    began = time.monotonic()
    office.switch_off(leader)
    [mail] = office.mails_until(f"{leader.name} is down")
    office.say(f"RESULT the mail about the leader came after {mail.at - began:.1f} s")
    assert office.is_patient or mail.at - began < MAIL_SECONDS
    assert f"Clients are served by {office.leader().name}" in mail.text
    office.switch_on(leader)
    [_] = office.mails_until("all clear")
    down, clear = office.web.posts[posts:]
    office.say(f"the chat has got: {down!r} and {clear!r}")
    assert "down" in down
    assert "all clear" in clear


def lose_two(office: Office) -> None:
    leader = office.settled()
    survivor, other = (each for each in office.machines if each is not leader)
    began = time.monotonic()
    office.switch_off(leader)
    office.switch_off(other)
    [mail] = office.mails_until(f"{survivor.name} has no leader")
    office.say(f"RESULT the survivor's mail came after {mail.at - began:.1f} s")
    assert max(office.web.pings) < began + 5, "the monitor hears of no site that is down"
    with ThreadPoolExecutor() as pool:
        list(pool.map(office.switch_on, (leader, other)))
    assert "all clear" in office.mails_until("all clear")[-1].subject
    assert max(office.web.pings) > mail.at


def stall_disks(office: Office) -> None:
    """An idle cluster writes nothing, so one change is asked for."""
    leader = office.settled()
    term, began = status_of(leader)["term"], time.monotonic()
    office.say("all disks stall")
    with frozen(office.directory):
        office.type(leader, "nefia queue push 1", fails=True)
        [mail] = office.mails_until("can store no changes")
    office.say(f"RESULT the mail about the disks came after {mail.at - began:.1f} s")
    [_] = office.mails_until("all clear")
    assert status_of(office.settled())["term"] == term


def go_through_proxy(office: Office) -> None:
    """A server's test passes exactly if its real alert arrives. Alone, node-3 must send itself."""
    first, second, third = sorted(office.machines, key=lambda each: each.name)
    start_proxy(office, office.cloud.port)

    def give_proxy(machine: Machine) -> None:
        (drop_ins := machine.root / "etc/systemd/system/nefia.service.d").mkdir(exist_ok=True)
        (drop_ins / "proxy.conf").write_text(program(PAGE, "proxy.conf"))
        office.type(machine, "systemctl daemon-reload && systemctl restart nefia")

    def has_chat_heard() -> bool:
        return any("node-3 has no leader" in each for each in office.cloud.posts)

    adding = f"echo {office.cloud.chat_url} | https_proxy={PROXY} nefia alerts add --name cloud"
    assert "this shell's https_proxy" in office.type(first, adding, fails=True)
    assert office.cloud.posts == []
    for machine in (first, second):
        give_proxy(machine)
        office.settled()
    office.lead_with(first)
    assert "failed on node-3 for cloud" in office.type(first, adding, fails=True)
    assert "failed on node-3 for cloud" in office.type(second, "nefia alerts test", fails=True)
    for machine in (second, first):
        office.type(machine, "systemctl stop nefia")
    office.mails_until("node-3 has no leader", 10)
    assert not has_chat_heard()

    office.say("Now node-3 has the proxy, and the mail server's firewall refuses it.")
    block(office, "mail", f"ip saddr {third.address} tcp dport {office.mail.port}")
    give_proxy(third)
    mails = len(office.mail.mails)
    assert "node-1 is untested" in office.type(third, "nefia alerts test cloud")
    office.type(third, "nefia alerts test email", fails=True)
    until(has_chat_heard, "the alert comes through the proxy", PATIENCE_SECONDS)
    time.sleep(10)
    assert len(office.mail.mails) == mails
    office.remote.run("nft", "delete table ip mail")
    for machine in (first, second):
        office.type(machine, "systemctl start nefia")
    assert "untested" not in office.type(office.settled(), "nefia alerts test")
    office.mails_until("test")


def back_up_nightly(office: Office) -> None:
    """It destroys the machines. A night takes 20 s here."""
    holder, *others = sorted(office.machines, key=lambda each: each.name)
    store = nightly_backup.Store(office)
    for machine in (holder, *others):
        store.equip(machine)
        for command in (
            nightly_backup.START_TIMER,
            nightly_backup.SET_AGE,
            nightly_backup.RUN_ONCE,
        ):
            office.type(machine, command)
    assert nightly_backup.recorded(holder) == [("node-1", [])]

    office.lead_with(leader := others[0])
    office.type(leader, 'nefia backup /root/by-hand.age --recipient "$(cat /root/backup.pub)"')
    assert nightly_backup.recorded(leader)[-1] == ("node-2", ["ca_key"])
    office.type(leader, "nefia tunnel add after-the-move", shows=False)
    for machine in office.machines:
        timer = machine.root / "etc/systemd/system/nefia-backup.timer"
        timer.write_text(timer.read_text().replace("03:30", "*:*:0/20\nAccuracySec=1s"))
        office.type(machine, "systemctl daemon-reload && systemctl restart nefia-backup.timer")
    until(
        lambda: nightly_backup.recorded(leader)[-1] == ("node-1", []),
        "the timer's backup",
        PATIENCE_SECONDS,
        pause=5,
    )
    office.type(leader, "nefia cluster status -o wide | grep Backup")

    office.type(leader, nightly_backup.SET_AGE.replace("26h", "50s"))
    store.lose_disk()
    assert "[backup_overdue]" in office.mails_until("no complete backup", 0)[-1].text
    office.type(leader, "nefia cluster backups && nefia cluster status --check")
    store.repair()
    office.mails_until("all clear", 0)
    made = len(store.files()) + 1  # One may be under way, with the notice still in its history.
    until(lambda: len(store.files()) > made, "a backup after the all-clear", PATIENCE_SECONDS)

    ca_key = (holder.root / CA_KEY).read_bytes()
    for machine in [*office.machines]:
        office.switch_off(machine)
    told = len(office.mail.mails)
    new = office.add("node-1", "10.99.0.21")
    shutil.copy(store.files()[-1], new.root / "nefia.age")
    shutil.copy(store.key, new.root / "backup.key")
    office.type(
        new, f"nefia restore nefia.age --identity backup.key --addr {new.address}:9700 --yes"
    )
    office.type(new, "systemctl enable --now nefia")
    assert (new.root / CA_KEY).read_bytes() == ca_key
    assert "after-the-move" in office.type(office.leader(), "nefia tunnel list")
    until(
        lambda: any("[backup_overdue]" in each.text for each in office.mail.mails[told:]),
        "the new cluster asks for backups",
        PATIENCE_SECONDS,
    )


def look_for_secrets(office: Office) -> None:
    for machine in office.machines:
        journal = machine.run("journalctl", "--no-pager").stdout.encode()
        stored = [it.read_bytes() for it in machine.root.glob("var/lib/nefia/**/*") if it.is_file()]
        assert any(b"is down" in each for each in stored), "this finds what the log holds"
        for secret in SECRETS:
            assert not any(secret.encode() in each for each in (journal, *stored))
    told = [*office.web.posts, *(each.text for each in office.mail.mails)]
    assert not any(secret in text for secret in SECRETS for text in told)


STEPS = {
    step.__name__: step
    for step in (
        lose_leader,
        lose_two,
        stall_disks,
        go_through_proxy,
        look_for_secrets,
        back_up_nightly,
    )
}


@contextmanager
def own_disk(directory: Path) -> Iterator[Path]:
    image, mounted = directory / "disk.img", directory / "disk"
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    mounted.mkdir()
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, mounted], check=True)
    try:
        yield mounted
    finally:
        subprocess.run(["umount", "--lazy", mounted], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.alerts")
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy machine")
    parser.add_argument("steps", nargs="*", metavar="STEP", help=", ".join(STEPS))
    options = parser.parse_args()
    with scratch() as directory, own_disk(directory) as disk:
        ssh = with_packages(options.release, "ssh", nightly_backup.INSTALL_SSH)
        image = Path(f"{image_of_checkout(options.release, directory)}:{ssh}")
        with Office(disk, image) as office:
            office.is_patient = options.patient
            for step in (set_up, *(STEPS[name] for name in options.steps or STEPS)):
                office.say(f"== {step.__name__}")
                step(office)
            office.say("All steps have passed.")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    main()
