"""A Reactor takes no tokens in plain text on an address of the internet."""

from ipaddress import ip_interface
from pathlib import Path

import pytest
from attrs import evolve

from nefia.api.remarks.reactor import ReactorPublicWithoutTLS
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.validation.public_addresses import of_reactor
from nefia.services import machine_faults
from nefia.services.checks import eligibility
from tests.config.workspace import loaded

PUBLIC, PUBLIC_V6 = "93.184.216.34", "2606:2800:220:1::1"
REACTOR = ReactorConfig(name="events", listen="0.0.0.0:9500")


def give_machine(monkeypatch, *addresses):
    own = [("eth0", 2, ip_interface(each)) for each in ("127.0.0.1", "10.0.0.1", *addresses)]
    monkeypatch.setattr("nefia.config.validation.public_addresses.named_addresses", lambda: own)


@pytest.mark.parametrize(
    ("listen", "own", "named"),
    [
        ("0.0.0.0:9500", PUBLIC, [PUBLIC]),
        ("0.0.0.0:9500", PUBLIC_V6, []),
        ("[::]:9500", PUBLIC_V6, [PUBLIC_V6]),
        ("[::]:9500", PUBLIC, []),
        (f"{PUBLIC}:9500", "10.0.0.2", [PUBLIC]),
        ("10.0.0.1:9500", PUBLIC, []),
        ("", PUBLIC, []),
    ],
)
def test_the_public_address_of_the_listener_is_named(monkeypatch, listen, own, named):
    give_machine(monkeypatch, own)
    assert [it.address for it in of_reactor(evolve(REACTOR, listen=listen), [])] == named


def test_a_certificate_settles_it(monkeypatch):
    give_machine(monkeypatch, PUBLIC)
    assert [*of_reactor(evolve(REACTOR, tls_cert_file=Path("/a.pem")), [])] == []


def test_commands_refuse_it_and_status_has_it(monkeypatch, tmp_path):
    give_machine(monkeypatch, PUBLIC)
    config = evolve(loaded(tmp_path, ""), services=(REACTOR,))
    fault = ReactorPublicWithoutTLS("events", PUBLIC)
    assert [*machine_faults.of_services(config)] == [fault]
    assert eligibility._may_have_remarks(REACTOR)
    assert eligibility._remarks_on("n1", config.services) == [fault]


def test_a_standby_counts_the_virtual_ips_and_a_firewall_can_be_declared(monkeypatch, tmp_path):
    give_machine(monkeypatch)
    address = f"{{name: ip, kind: address, address: {PUBLIC}/32, interface: lo}}"
    config = loaded(
        tmp_path, f"ignore_warnings: [reactor_public_without_tls]\nservices: [{address}]"
    )
    config = evolve(config, services=(*config.services, REACTOR))
    faults = [*machine_faults.of_services(config)]
    assert faults == [ReactorPublicWithoutTLS("events", PUBLIC)]
    assert machine_faults.sentences(config, faults) == []
