"""A container cannot turn on forwarding, so a host without it must not get the gateway."""

import pytest

from nefia.config.schema.services import WireguardConfig
from nefia.hub import forwarding_check
from nefia.hub.link import forwarding


def tunnel(*, gateway):
    return WireguardConfig(name="wg0", config="/etc/wireguard/wg0.conf", gateway=gateway)


async def test_a_container_is_ineligible_until_its_host_forwards(tmp_path, monkeypatch):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    monkeypatch.setattr(forwarding, "SYSCTLS", tmp_path)
    switch = tmp_path / "ipv4/ip_forward"
    switch.parent.mkdir()
    [condition] = forwarding_check.conditions([tunnel(gateway=True)])
    switch.write_text("0\n")
    why = await condition.ask()
    assert why.startswith("net.ipv4.ip_forward is 0; run scripts/prepare-host on the host")
    assert "start Docker" in why
    switch.write_text("1\n")
    assert await condition.ask() == ""


@pytest.mark.parametrize(("container", "gateway"), [("", True), ("1", False)])
def test_other_hubs_turn_it_on_or_do_not_need_it(container, gateway, monkeypatch):
    monkeypatch.setenv("NEFIA_CONTAINER", container)
    assert [*forwarding_check.conditions([tunnel(gateway=gateway)])] == []
