"""What `nefia tunnel dns` and `nefia setup` ask, send and print about the hub's DNS."""

from pathlib import Path

from nefia.cli.hub.tunnel import dns
from nefia.cli.hub.tunnel.policy_file import PolicyFile
from nefia.hub.dns import dnsmasq
from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.commands.new_machine import OPTIONS, Machine
from tests.hub.commands.new_machine import machine as machine

SETTINGS = {
    "address": "10.77.0.1",
    "upstreams": ["10.1.0.53"],
    "forwards": {"ad.example.com": ["10.1.0.5"]},
    "names": {"files.vpn.internal": ["10.1.0.20"]},
}
HUB = {"service": "wg0", "dns": SETTINGS, "devices": 49, "files": 40, "unknown_files": 2}


def test_on_adds_only_the_rules_that_were_accepted(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(dns, "has_terminal", lambda: True)
    answers = {
        "tunnel_dns_on": {"hub": HUB | {"closed_groups": ["guests", "staff"]}},
        "tunnel_access_allow": {"changed": True},
        "tunnel_dns": HUB | {"closed_groups": ["guests"]},
    }
    with FakeDaemon(tmp_path, **answers) as fake:
        result = run("tunnel", "dns", "on", "--upstream-for=ad.example.com=10.1.0.5", stdin="\ny\n")

    on, rule, _ = (each.params for each in fake.requests)
    assert on.forwards == {"ad.example.com": ("10.1.0.5",)}
    assert rule.group == "staff"
    assert set(rule.ports) == {"53/udp", "53/tcp"}
    assert "files.vpn.internal is 10.1.0.20" in result.stdout
    assert "nefia tunnel dns on --service wg0 --allow guests" in result.stderr
    lines = result.stderr.partition("add this to it:\n")[2].partition("nefia tunnel list")[0]
    file = tmp_path / "access.yaml"
    file.write_text(f"default: none\n{lines}")
    written = {(it.group, it.to, it.ports) for it in PolicyFile(file).read().policy.rules}
    assert written == {("staff", "10.77.0.1/32", each) for each in rule.ports}


def test_setup_writes_nothing_if_dnsmasq_could_not_run(machine: Machine, monkeypatch) -> None:
    monkeypatch.setattr(dnsmasq, "PROGRAM", "no-dnsmasq")
    before = machine.files()
    assert "dnsmasq is missing" in machine.set_up(OPTIONS, "--acme", "--dns-upstream=10.1.0.53")
    assert machine.files() == before
