"""What an operator, systemd or a mistake does to a unit that nefia runs."""

import time

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import YAML, own_config
from tests.lab.site import Site
from tests.trials.units.services import SERVICES, STUBBORN, is_active, runs, settled
from tests.waiting import at_leisure

KILLING_SYSTEMCTL = """#!/bin/sh
if [ "$1" = daemon-reload ] && [ -e /var/lib/nefia/kill-at-reload ]; then
    /usr/bin/systemctl start nginx
    rm /var/lib/nefia/kill-at-reload
    exec /usr/bin/systemctl kill --signal=KILL nefia
fi
exec /usr/bin/systemctl "$@"
"""
"""Starts nginx and kills the daemon, in place of the daemon's next `daemon-reload`."""


def service(machine: NspawnMachine, name: str) -> dict:
    return next(each for each in machine.status()["services"] if each["name"] == name)


def unfit_because(machine: NspawnMachine) -> str:
    return machine.status()["evidence"]["fitness"]["unfit_because"] or ""


def revert_nginx(machine: NspawnMachine, then: str = "true") -> None:
    """The daemon may write the gate again before systemctl has removed its directory."""
    done = machine.run("sh", "-c", f"/usr/bin/systemctl revert nginx 2>&1 && {then}", check=False)
    assert done.returncode == 0 or "Directory not empty" in done.stdout, done


def test_only_the_leader_can_start_a_unit(site: Site):
    leader, follower = settled(site)
    follower.run("systemctl", "start", "nginx", "echo.socket")
    assert not is_active(follower, "nginx")
    assert "only the leader" in follower.journal("nginx")
    follower.run("bash", "-c", "echo > /dev/tcp/127.0.0.1/7")
    at_leisure(lambda: follower.show("echo.socket", "ActiveState") == "failed", "it gives up")
    assert not is_active(follower, "echo")
    leader.run("systemctl", "restart", "nginx")
    before = leader.show(STUBBORN, "MainPID")
    leader.run("systemctl", "kill", "--signal=KILL", STUBBORN)
    at_leisure(lambda: leader.show(STUBBORN, "MainPID") not in ("0", before), "Restart=")
    time.sleep(2)
    assert [service(leader, name)["failures"] for name in ("web", "stubborn")] == [0, 0]
    leader.run("systemctl", "stop", "nginx")
    at_leisure(lambda: "is inactive" in (service(leader, "web")["error"] or ""), "it has failed")
    settled(site)
    leader.ok("cluster", "transfer-leader", "--to", follower.node_id)
    assert settled(site)[0] is follower
    assert is_active(follower, "echo.socket")
    follower.run("systemctl", "stop", "echo.socket")


def test_a_reload_reaches_the_unit(site: Site):
    leader, follower = settled(site)
    assert "has been reloaded" in follower.ok("service", "reload", "web")
    assert "Reloaded nginx" in leader.journal("nginx")
    assert "no ExecReload=" in follower.refused("service", "reload", "echo")
    assert "nothing to reload" in follower.refused("service", "reload", "hidden")
    assert not (leader.root / "usr/bin/kill").exists()
    leader.run("systemctl", "reload", "nefia")
    for each in leader.status()["services"]:
        lacking = [
            (it["by"], it["state"]) for it in each["detail"]["fencing"] if it["state"] != "ok"
        ]
        assert lacking == ([("lifetime", "too_slow")] if each["kind"] == "address" else []), each


def test_a_removed_gate_comes_back_and_a_reset_or_masked_unit_is_refused(site: Site):
    _, follower = settled(site)
    revert_nginx(follower, then="systemctl start nginx")
    at_leisure(lambda: not runs(follower, "nginx"), "it is stopped")
    later = follower.root / "etc/systemd/system/nginx.service.d/zzz.conf"
    later.write_text("[Service]\nExecCondition=\n")
    follower.run("sh", "-c", "systemctl daemon-reload; systemctl start nginx", check=False)
    at_leisure(lambda: "gate-was-reset" in follower.show("nginx", "Requires"), "it is refused")
    at_leisure(lambda: not runs(follower, "nginx"), "it is stopped")
    follower.run("systemctl", "stop", "nefia")
    assert "gate-was-reset" in follower.type("! systemctl start nginx")
    assert not runs(follower, "nginx")
    follower.run("systemctl", "start", "nefia")
    at_leisure(lambda: "resets ExecCondition=" in unfit_because(follower), "it says so")
    later.unlink()
    follower.run("systemctl", "mask", "nginx")
    at_leisure(lambda: "is masked" in unfit_because(follower), "it says so")
    follower.run("systemctl", "unmask", "nginx")
    at_leisure(lambda: "gate-was-reset" not in follower.show("nginx", "Requires"), "it may start")


def test_a_gate_holds_although_the_daemon_died_before_systemd_read_it(site: Site):
    """The daemon dies when it has written a gate, and the next daemon finds the file up to date."""
    _, follower = settled(site)
    wrapper = follower.write("usr/local/bin/systemctl", KILLING_SYSTEMCTL)
    flag = follower.write("var/lib/nefia/kill-at-reload", "")
    revert_nginx(follower)
    at_leisure(lambda: not flag.exists(), "the daemon has been killed")
    wrapper.unlink()
    at_leisure(lambda: "nefia-units" in follower.show("nginx", "ExecCondition"), "it is gated")
    at_leisure(lambda: not runs(follower, "nginx"), "it is stopped")
    follower.run("systemctl", "start", "nginx")
    assert not is_active(follower, "nginx")


def test_status_names_a_unit_that_stays_active_although_a_timer_should_run_it(site: Site):
    _, follower = settled(site)
    units = follower.root / "etc/systemd/system"
    (units / "echo.timer").write_text("[Timer]\nOnCalendar=yearly\n")
    remains = units / "echo.service.d/remains.conf"
    remains.write_text("[Service]\nRemainAfterExit=yes\n")
    follower.type("systemctl daemon-reload && systemctl start echo.timer")
    warning = "echo.service does not run on the schedule of echo.timer"

    def warns() -> bool:
        checked = follower.run("sh", "-c", "nefia cluster status --check 2>&1", check=False)
        return checked.returncode != 0 and warning in " ".join(checked.stdout.split())

    at_leisure(warns, "the status has a fault")
    assert warning in follower.type("nefia config check", fails=True)
    follower.run("systemctl", "stop", "echo.timer")
    at_leisure(lambda: not warns(), "the warning ends")
    remains.unlink()
    follower.run("systemctl", "daemon-reload")


def test_the_error_of_a_unit_quotes_the_cause_from_its_journal(site: Site):
    leader, _ = settled(site)
    mistake = leader.write("etc/nginx/conf.d/mistake.conf", "garbage on;\n")
    leader.ok("service", "restart", "web")
    cause = 'unknown directive "garbage"'
    at_leisure(lambda: cause in (service(leader, "web")["error"] or ""), "the error names it")
    mistake.unlink()


def test_a_rebooted_leader_comes_back_without_its_enabled_unit(site: Site):
    leader, _ = settled(site)
    leader.reboot()
    settled(site)
    journal = leader.run("journalctl", "-b", "-u", "nginx").stdout
    assert "only the leader" in journal, journal
    assert "Started nginx" not in journal, journal


def test_a_disabled_unit_that_is_no_service_any_more_loses_its_gate(site: Site, client, timeouts):
    """Meanwhile nginx is a command, and its error names the sandbox, which protects /opt."""
    _, follower = settled(site)

    def configure(services: str) -> None:
        for machine in site.machines:
            machine.write(YAML, own_config(machine, timeouts) + services)
            machine.type("systemctl reload nefia")

    def has_gates(machine: NspawnMachine) -> bool:
        return any(machine.root.glob("etc/systemd/system/*.service.d/zz-nefia.conf"))

    with client.away(because="the virtual IP is no service for a while"):
        run = "[nginx, -g, 'daemon off; error_log /usr/nginx.log;']"
        data = "accept_local_data: [/var/lib/nginx]"
        configure(f"services: [{{name: web, kind: command, run: {run}, {data}}}]")
        hint = "sandbox of nefia-guard.service"
        at_leisure(lambda: hint in follower.cli("service", "list").stdout, "the error has a hint")
        assert all(map(has_gates, site.machines)), "nginx is enabled"
        for machine in site.machines:
            machine.type("systemctl disable nginx")
        at_leisure(lambda: not any(map(has_gates, site.machines)), "the gates are gone")
        configure("")
        assert not any(map(has_gates, site.machines))
        configure(SERVICES)
    settled(site)
    client.await_service()
