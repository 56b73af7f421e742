"""Under real systemd, a unit or a command whose work would run on two nodes is refused.

So is a push or a switchover that would lose an edit. The tests run on one cluster.
"""

from collections.abc import Iterator

import pytest

from nefia.config.units import RELOADED
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import PUSH, YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.trials.units.steps import codes, configure
from tests.waiting import at_leisure

UNITS = "etc/systemd/system"
APP = "{name: app, kind: systemd, accept_local_data: [], unit: app.service}"
SLEEPS = "[Service]\nExecStart=/bin/sleep 7777\n"
AT_BOOT = "[Install]\nWantedBy=multi-user.target\n"
SWITCHOVER = "nefia cluster transfer-leader"


@pytest.fixture(scope="module")
def site(image, timeouts) -> Iterator[Site]:
    with scratch() as directory, Site(directory, nspawn(image)) as site:
        first, second, _ = site.machines
        first.write(YAML, own_config(first, timeouts))
        form_cluster(first, second)
        yield site


def install(site: Site, files: dict[str, str], then: str = "true") -> None:
    for machine in site.machines[:2]:
        for path, text in files.items():
            machine.write(path, text)
        machine.type(f"chmod -R a+rx /opt; systemctl daemon-reload && {then}")


def runs_on(site: Site, unit: str) -> list:
    return [it for it in site.machines[:2] if it.show(unit, "ActiveState") == "active"]


@pytest.mark.parametrize(
    "line",
    [
        "ExecStart=systemd-run --wait /bin/sleep 7777",
        "ExecStart=/usr/bin/docker run --rm shop",
        "ExecStart=/opt/outer",
        "ExecStart=/bin/sleep 7777\nExecStartPost=/bin/sh -c 'true; systemd-run /bin/sleep 7778'",
    ],
)
def test_a_unit_that_leaves_its_fence_is_refused(site, line):
    scripts = {
        "opt/outer": '#!/bin/sh\nexec "$(dirname "$0")/inner"\n',
        "opt/inner": "#!/bin/sh\nexec systemd-run --wait /bin/sleep 7777\n",
    }
    install(site, {f"{UNITS}/app.service": f"[Service]\n{line}\n", **scripts})
    assert "unit_leaves_fence" in configure(site, APP).type(PUSH, fails=True)


def test_a_handler_that_stays_is_refused(site):
    handler = f"{UNITS}/tell@.service"
    app = f"[Unit]\nOnFailure=tell@%n.service\n{SLEEPS}"
    install(site, {f"{UNITS}/app.service": app, handler: SLEEPS})
    first = configure(site, APP)
    assert "OnFailure= of app.service starts another unit" in first.type(PUSH, fails=True)
    install(site, {handler: "[Service]\nType=oneshot\nExecStart=/bin/echo %i\n"})
    first.type("nefia config check")


def test_a_daemon_reload_shows_in_the_directory_that_nefia_watches(site):
    first = site.machines[0]
    stamp = f"stat --format=%y {RELOADED}"
    assert first.type(stamp) != first.type(f"systemctl daemon-reload; {stamp}")


def test_a_command_that_reaches_systemd_run_through_two_scripts_is_refused(site):
    first = configure(site, "{name: app, kind: command, run: [/opt/outer]}")
    assert "runs systemd-run at /opt/inner:2" in first.type(PUSH, fails=True)


def test_a_command_that_is_an_enabled_unit_on_another_server_is_refused(site):
    second = site.machines[1]
    install(site, {f"{UNITS}/old.service": SLEEPS + AT_BOOT})
    second.type("systemctl enable old")
    first = configure(site, "{name: app, kind: command, run: [sleep, '7777'], data: []}")
    assert f"{second}: command_is_also_unit" in first.type(PUSH, fails=True)
    second.type("systemctl disable --now old.service")
    first.type(PUSH)
    second.type("systemctl start old")
    at_leisure(lambda: "command_is_also_unit" in codes(second, "faults"), "a fault")
    second.type("systemctl stop old")
    configure(site).type(PUSH)


@pytest.fixture(scope="module")
def refusal(site) -> str:
    """Deploy a unit with its helpers. Return what the first push, without them, has said."""
    files = {
        f"{UNITS}/app.service": "[Unit]\nWants=mailer.service cache.service network-online.target\n"
        + f"{SLEEPS}EnvironmentFile=/opt/app.env\nExecStartPre=/opt/prepare\n{AT_BOOT}",
        f"{UNITS}/mailer.service": SLEEPS,
        f"{UNITS}/indexer.service": f"{SLEEPS}[Install]\nWantedBy=app.service\n",
        f"{UNITS}/cache.service": SLEEPS + AT_BOOT,
        "opt/app.env": "A=1\n",
        "opt/prepare": '#!/bin/sh\necho "systemd-run is not used"\n',
    }
    install(site, files, then="systemctl enable app indexer cache")
    said = configure(site, APP).type(PUSH, fails=True)
    helpers = [
        f"{{name: {it}, kind: systemd, accept_local_data: [], unit: {it}}}"
        for it in ("mailer", "indexer")
    ]
    configure(site, *helpers, APP).type(PUSH)
    at_leisure(lambda: runs_on(site, "app"), "it runs")
    return said


def test_helpers_have_to_be_services_too(site, refusal):
    assert "app.service leaves its work to indexer.service, mailer.service," in refusal
    [old] = runs_on(site, "app")
    old.type(SWITCHOVER)
    at_leisure(lambda: runs_on(site, "app") not in ([], [old]), "it moves")
    assert runs_on(site, "mailer") == runs_on(site, "indexer") == runs_on(site, "app")


@pytest.mark.parametrize(
    "path",
    [f"{UNITS}/app.service", f"{UNITS}/app.service.d/new.conf", "opt/app.env", "opt/prepare"],
)
@pytest.mark.usefixtures("refusal")
def test_an_edit_of_a_unit_on_one_server_stops_a_switchover(site, path):
    [leader] = runs_on(site, "app")
    leader.type(f"echo '# edited' >> /{path}")
    assert "--force" in leader.type(SWITCHOVER, fails=True)
    if not path.endswith("new.conf"):  # A push compares a file only where it is.
        assert path in leader.type(PUSH, fails=True)
    [standby] = {*site.machines[:2]} - {leader}
    standby.type(f"echo '# edited' >> /{path}")


@pytest.mark.usefixtures("refusal")
def test_a_unit_starts_from_its_edited_file_without_a_daemon_reload(site):
    [old] = runs_on(site, "app")
    for machine in site.machines[:2]:
        machine.type(f"sed -i s/7777/8888/ /{UNITS}/app.service")
    old.type(SWITCHOVER)
    at_leisure(lambda: runs_on(site, "app") not in ([], [old]), "it moves")
    [new] = runs_on(site, "app")
    assert "8888" in new.type("cat /proc/$(systemctl show --value -p MainPID app)/cmdline")


@pytest.mark.usefixtures("refusal")
def test_the_leader_alone_takes_no_new_unit_and_keeps_its_edit(site):
    [leader] = runs_on(site, "app")
    [standby] = {*site.machines[:2]} - {leader}
    cache = "{name: cache, kind: systemd, unit: cache, accept_local_data: []}"
    adding = f"sed -i 's/^services: \\[/&{cache}, /' /{YAML}"
    at_leisure(lambda: "config_drift" not in codes(leader, "remarks"), "the servers are equal")
    leader.type(adding)
    leader.type("nefia config check")
    leader.type("systemctl reload nefia", fails=True)
    assert "the service cache" in standby.type(PUSH, fails=True)

    standby.type(f"{adding} && systemctl reload nefia")
    at_leisure(lambda: "config_drift" in codes(leader, "remarks"), "the leader knows")
    leader.type("systemctl reload nefia")
    at_leisure(lambda: runs_on(site, "cache") == [leader], "it runs once")
