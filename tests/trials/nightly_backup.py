"""The recipe of docs/operate/nightly-backup.md, with OpenSSH, for the trials that follow it."""

import json
import re
import shutil
from pathlib import Path

from tests.lab.company import SERVER, Company
from tests.lab.machines.base import Machine
from tests.lab.ssh import start_sshd
from tests.manual.pages import blocks, commands, program

PAGE = "docs/operate/nightly-backup.md"
SCRIPT = "/usr/local/sbin/nefia-backup"
INSTALL_SSH = "apt-get install --yes --no-install-recommends openssh-client"
MAKE_EXECUTABLE, START_TIMER, SET_AGE, RUN_ONCE = (
    command for block in blocks(PAGE) for command, _ in commands(block)
)


class Store:
    """The other machine, on the company's server. One key serves SSH and the backups."""

    def __init__(self, company: Company) -> None:
        self.key = company.site.directory / "ssh-key"
        self.directory = company.site.directory / "store"
        self.directory.mkdir()
        at_home = f'ForceCommand cd {self.directory} && eval "$SSH_ORIGINAL_COMMAND"\n'
        start_sshd(company.server, company.site.directory, SERVER, more_settings=at_home)

    def equip(self, machine: Machine, *, has_container: bool = False) -> None:
        """Write the keys and the page's files."""
        public = self.key.with_suffix(".pub").read_text()
        (machine.root / "root/backup.pub").write_text(public)
        (ssh := machine.root / "root/.ssh").mkdir(0o700, exist_ok=True)
        shutil.copy(self.key, ssh / "id_ed25519")
        (ssh / "known_hosts").write_text(f"{SERVER} {public}")
        script = program(PAGE, "nefia-backup").replace("backups@", "root@")
        if has_container:
            script = re.sub(r'inside="" +# With containers: ', "", script)
        (machine.root / SCRIPT.lstrip("/")).write_text(script)
        for unit in ("nefia-backup.service", "nefia-backup.timer"):
            (machine.root / "etc/systemd/system" / unit).write_text(program(PAGE, unit))
        machine.type(MAKE_EXECUTABLE)

    def files(self) -> list[Path]:
        return sorted(self.directory.glob("*.age"))

    def lose_disk(self) -> None:
        self.directory.rename(self.directory.with_suffix(".lost"))

    def repair(self) -> None:
        self.directory.with_suffix(".lost").rename(self.directory)


def recorded(machine: Machine, inside: str = "") -> list[tuple[str, list[str]]]:
    """Return each backup's node, and what it lacks."""
    listed = machine.run(*f"{inside} nefia cluster backups -o json".split()).stdout
    return [(each["node_id"], each["lacks"]) for each in json.loads(listed)["backups"]]
