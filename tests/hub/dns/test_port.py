"""When another name server is in the way. tests/end_to_end has trials on a real kernel."""

import socket
from ipaddress import ip_interface

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.hub.dns import port

HUB = "10.77.0.1"


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_a_program_on_the_port_is_in_the_way_at_its_own_address(monkeypatch, kind):
    with socket.socket(type=kind) as other:
        other.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            other.listen()
        monkeypatch.setattr(port, "DNS_PORT", other.getsockname()[1])
        assert port.why_taken("127.0.0.1").startswith("another program has port 53 at 127.0.0.1")
        assert port.why_taken("127.0.0.2") == ""


class Machine:
    def __init__(self):
        self.served = ["192.168.1.2"]
        self.takes_new_addresses = False
        self.trials = 0

    def addresses(self):
        own = ("127.0.0.53/8", "fe80::1/64", "192.168.1.2/24")
        return [(1, "eth0", ip_interface(each)) for each in own]

    async def trial(self, clock, address):
        assert address == HUB
        self.trials += 1
        return self.takes_new_addresses


@pytest.fixture
def machine(monkeypatch):
    made = Machine()
    monkeypatch.setattr(port, "named_addresses", made.addresses)
    monkeypatch.setattr(port, "_is_taken", lambda address: address in made.served)
    monkeypatch.setattr(port, "_try", made.trial)
    return made


async def test_a_resolver_for_the_machine_alone_causes_no_trial(machine):
    machine.served = ["127.0.0.53", "fe80::1"]
    assert not await port.Trials(TrioNodeClock()).would_be_taken(HUB)
    assert machine.trials == 0


@pytest.mark.parametrize(
    ("is_taken", "kept_seconds"),
    [(False, port.AFTER_PASS_SECONDS), (True, port.AFTER_FAILURE_SECONDS)],
)
async def test_the_result_of_a_trial_is_kept(machine, autojump_clock, is_taken, kept_seconds):
    trials = port.Trials(TrioNodeClock())
    machine.takes_new_addresses = is_taken
    assert await trials.would_be_taken(HUB) == is_taken

    machine.takes_new_addresses = not is_taken
    await trio.sleep(kept_seconds - 1)
    assert await trials.would_be_taken(HUB) == is_taken
    await trio.sleep(2)
    assert await trials.would_be_taken(HUB) != is_taken
