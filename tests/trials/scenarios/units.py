"""Services that could count as running while they do not work, under the shipped units."""

from __future__ import annotations

from tests.lab.machines.nspawn import Machine
from tests.manual.pages import blocks
from tests.trials.hub import PATIENT_CONFIG, Hub, form
from tests.trials.scenarios.push import edit
from tests.waiting import until

PUSH, CHECK = "nefia config push --yes", "nefia cluster status --check"
HOOK = "  - {name: data, kind: hook, on_promote: [/usr/local/bin/promote], on_demote: [sync]}\n"


def where(hub: Hub, *argv: str) -> list[Machine]:
    """Return the machines on which a command succeeds."""
    return [each for each in hub.machines if not each.run(*argv, check=False).returncode]


def postgresql(hub: Hub) -> None:
    """Debian's postgresql.service only pulls in the server's unit."""
    for name in ("node-1", "node-2"):
        install = "apt-get install --yes --no-install-recommends postgresql"
        hub.type(hub.add(name), f"DEBIAN_FRONTEND=noninteractive {install}", shows=False)
    first, second = form(hub, 2, config=PATIENT_CONFIG)
    server = f"postgresql@{first.run('ls', '/etc/postgresql').stdout.strip()}-main"
    hub.lead_with(first)
    edit(hub, first, "", "  - {name: db, kind: systemd, unit: postgresql.service}\n")
    assert f"{server}.service" in hub.type(first, "nefia config check")
    hub.type(first, PUSH)
    hub.type(second, "systemctl start postgresql")
    until(lambda: where(hub, "pg_isready") == [first, second], "both run the server")
    for machine in hub.machines:
        assert f"{server}.service" in hub.type(machine, CHECK, fails=True)

    edit(
        hub,
        first,
        "  - {name: db,",
        f"  - {{name: main, kind: systemd, unit: {server}}}\n  - {{name: db,",
    )
    assert server not in hub.type(first, "nefia config check")
    hub.type(first, PUSH)
    hub.lead_with(first)
    until(lambda: where(hub, "pg_isready") == [first], "only the leader runs the server")
    hub.type(second, "systemctl restart postgresql")
    hub.type(second, f"systemctl start {server}")
    assert where(hub, "pg_isready") == [first]

    main_pid = f"systemctl show --value --property=MainPID {server}"
    killed = hub.type(first, main_pid)
    hub.type(first, f"systemctl kill --signal=KILL {server}")
    until(lambda: where(hub, "pg_isready") == [first], "nefia has restarted the server")
    hub.settled()
    assert hub.type(first, main_pid) not in (killed, "0\n")
    hub.lead_with(second)
    assert where(hub, "pg_isready") == [second]


def volume(hub: Hub) -> None:
    """A hook that mounts gets a warning, and the recipe of docs/guides/volumes.md works."""
    unit, service = (block.text for block in blocks("docs/guides/volumes.md"))
    first, second = form(hub, 2, config=PATIENT_CONFIG)
    hub.lead_with(first)
    for machine in hub.machines:
        (machine.root / "etc/systemd/system/data-volume.service").write_text(unit)
        hub.type(machine, "mkdir /srv/data && echo data /srv/data tmpfs noauto >> /etc/fstab")
        hub.type(machine, "systemctl daemon-reload")
        script = machine.root / "usr/local/bin/promote"
        script.write_text("#!/bin/sh\nmount /srv/data\ndate >> /var/log/promoted\n")
        script.chmod(0o755)

    def mounted() -> list[Machine]:
        return where(hub, "mountpoint", "-q", "/srv/data")

    edit(hub, first, "", HOOK)
    assert "docs/guides/volumes.md" in hub.type(first, "nefia config check")
    hub.type(first, PUSH)
    until((first.root / "var/log/promoted").exists, "the hook has run")
    assert not mounted()

    edit(hub, first, HOOK, service.removeprefix("services:\n"))
    assert "sandbox" not in hub.type(first, "nefia config check")
    hub.type(first, PUSH)
    hub.type(second, "systemctl start data-volume")
    assert mounted() == [first]
    hub.type(second, "mount /srv/data && touch /srv/data/stale")
    hub.lead_with(second)
    assert mounted() == [second]
    hub.type(second, "test ! -e /srv/data/stale && umount /srv/data")
    until(lambda: mounted() == [second], "the check has noticed, and the volume is back")
    hub.settled()
    hub.switch_off(first)
    until(lambda: not mounted(), "a leader without a majority unmounts it")


SCENARIOS = (postgresql, volume)
