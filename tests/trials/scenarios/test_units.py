"""Services that could count as running while they do not work, under the shipped units."""

from tests.lab.daemon import PATIENT
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import ManualHub
from tests.lab.observer import Check
from tests.lab.procedures import PUSH, append, edit, lead_with
from tests.lab.site import Site
from tests.manual.pages import blocks
from tests.waiting import at_leisure


def where(site: Site, *argv: str) -> list[NspawnMachine]:
    """Return the machines on which a command succeeds."""
    return [each for each in site.powered if not each.run(*argv, check=False).returncode]


def test_only_the_leader_runs_postgresql(site: Site, hub: ManualHub):
    """Debian's postgresql.service only pulls in the server's unit."""
    site.observer.waive(Check.WRONG_DOWNTIME, because="the client does not use the slow database")
    for _ in range(2):
        install = "apt-get install --yes --no-install-recommends postgresql"
        site.add_machine().type(f"DEBIAN_FRONTEND=noninteractive {install}")
    first, second = hub.form(PATIENT, count=2)
    server = f"postgresql@{first.run('ls', '/etc/postgresql').stdout.strip()}-main"
    lead_with(site, first)
    append(
        first, "  - {name: db, kind: systemd, accept_local_data: [], unit: postgresql.service}\n"
    )
    for command in ("nefia config check", PUSH):
        assert f"{server}.service" in first.type(command, fails=True)
    assert where(site, "pg_isready") == [first, second]

    keys = f"unit: {server}, accept_local_data: [/var/lib/postgresql]"
    main = f"  - {{name: main, kind: systemd, {keys}}}\n"
    edit(first, "  - {name: db,", main + "  - {name: db,")
    assert server not in first.type("nefia config check")
    first.type(PUSH)
    lead_with(site, first)
    at_leisure(lambda: where(site, "pg_isready") == [first], "only the leader runs the server")
    second.type("systemctl restart postgresql")
    second.type(f"systemctl start {server}")
    assert where(site, "pg_isready") == [first]

    killed = first.show(server, "MainPID")
    first.type(f"systemctl kill --signal=KILL {server}")
    at_leisure(lambda: where(site, "pg_isready") == [first], "nefia has restarted the server")
    site.healthy()
    assert first.show(server, "MainPID") not in (killed, "0")
    lead_with(site, second)
    assert where(site, "pg_isready") == [second]


def test_only_the_leader_mounts_a_volume(site: Site, hub: ManualHub):
    """It follows docs/guides/volumes.md. tests/trials/test_confined_jobs.py has a hook's mount."""
    unit, service = (block.text for block in blocks("docs/guides/volumes.md"))
    first, second = hub.form(PATIENT, count=2)
    lead_with(site, first)
    site.observer.waive(Check.WRONG_DOWNTIME, because="the client does not wait for the volume")
    for machine in site.powered:
        machine.write("etc/systemd/system/data-volume.service", unit)
        machine.type("mkdir /srv/data && echo data /srv/data tmpfs noauto >> /etc/fstab")
        machine.type("systemctl daemon-reload")

    def mounted() -> list[NspawnMachine]:
        return where(site, "mountpoint", "-q", "/srv/data")

    append(first, service.removeprefix("services:\n"))
    first.type(PUSH)
    second.type("systemctl start data-volume")
    assert mounted() == [first]
    second.type("mount /srv/data && touch /srv/data/stale")
    lead_with(site, second)
    assert mounted() == [second]
    second.type("test ! -e /srv/data/stale && umount /srv/data")
    at_leisure(lambda: mounted() == [second], "the check has noticed, and the volume is back")
    site.healthy()
    first.switch_off()
    at_leisure(lambda: not mounted(), "a leader without a majority unmounts it")
