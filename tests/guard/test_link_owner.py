"""A link with the tunnel's name is deleted only if it is the hub, or serves nobody."""

from pathlib import Path

import pytest

from tests.guard.tunnels import LONG_LEASE, TunnelEnds, hub, reaches, until_no_process, with_hooks
from tests.guard.tunnels import network as network
from tests.lab.hosts import Host
from tests.lab.tunnels import PORT, needs_wireguard, new_pair, write_tunnel

pytestmark = [pytest.mark.realtime, needs_wireguard]

ADD_LINK = "ip link add wg0 type wireguard 2>/dev/null || wireguard-go wg0 >/dev/null 2>&1"


def own_tunnel(host: Host, directory: Path, port: int = 4500) -> str:
    """Bring up a wg0 that is not the hub, and return `described`."""
    values = {"PrivateKey": new_pair().private, "ListenPort": str(port), "Address": "10.5.0.1/24"}
    host.run("wg-quick", "up", str(write_tunnel(directory / "own", values)))
    return described(host)


def described(host: Host) -> str:
    return host.run("sh", "-c", "ip link show wg0; ip -4 address show wg0; wg show wg0 dump; :")


def test_a_foreign_tunnel_outlasts_the_clean_up_a_start_and_a_fence(
    network: TunnelEnds, tmp_path: Path
) -> None:
    host = network.hub
    with_hooks(network, f"PostDown = touch {tmp_path}/ran")
    before = own_tunnel(host, tmp_path, PORT)
    with hub(network) as run:
        run("leftovers")
        with pytest.raises(AssertionError, match="this machine has a wg0 of its own"):
            run("start")
        assert host.run("nft", "list", "tables") == "", "a lease would silence its port"
        run("fence")
        assert run("present") is False
    assert described(host) == before
    assert not (tmp_path / "ran").exists()


@pytest.mark.smoke
def test_a_tunnel_that_has_replaced_the_hub_outlasts_its_fence(
    network: TunnelEnds, tmp_path: Path
) -> None:
    host = network.hub
    with hub(network) as run, hub(network) as next_guard:
        run("start")
        host.run("ip", "link", "delete", "wg0")
        until_no_process(host)
        before = own_tunnel(host, tmp_path)
        run("fence")
        next_guard("leftovers")
        assert host.run("nft", "list", "tables") == ""
    assert described(host) == before


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "stays"),
    [
        (ADD_LINK, False),
        (f"{ADD_LINK}; ip address add 10.5.0.1/24 dev wg0", True),
        (f"{ADD_LINK}; wg genkey | wg set wg0 private-key /dev/stdin", True),
        ("ip link add wg0 type bridge", True),
        ("ip tuntap add wg0 mode tun; ip link set wg0 up", True),
    ],
)
def test_a_link_stays_unless_it_is_an_empty_tunnel(
    network: TunnelEnds, script: str, stays: bool
) -> None:
    network.hub.run("sh", "-ec", script)
    with hub(network) as run:
        run("leftovers")
    assert bool(described(network.hub)) == stays


@pytest.mark.parametrize("by", ["leftovers", "fence"])
def test_an_unmarked_link_with_the_hubs_key_goes(network: TunnelEnds, by: str) -> None:
    """A container of 0.5.0 leaves one when it is killed. It would be a second hub."""
    network.hub.run("wg-quick", "up", str(network.hub_file))
    with hub(network) as run:
        run(by)
    assert described(network.hub) == ""


@pytest.mark.release
@pytest.mark.parametrize("is_hub", [True, False])
def test_the_port_and_address_stand_for_a_key_that_a_hook_sets(
    network: TunnelEnds, tmp_path: Path, is_hub: bool
) -> None:
    host, lines = network.hub, network.hub_file.read_text().splitlines()
    (tmp_path / "key").write_text(lines[1].removeprefix("PrivateKey = "))
    lines[1] = f"PostUp = wg set %i private-key /dev/stdin < {tmp_path}/key"
    if is_hub:
        host.run("wg-quick", "up", str(network.hub_file))
    else:
        own_tunnel(host, tmp_path, PORT)
    network.hub_file.write_text("\n".join(lines))
    with hub(network) as run:
        run("leftovers")
    assert bool(described(host)) != is_hub


def test_the_mark_outlasts_the_records_and_the_key(network: TunnelEnds) -> None:
    """A killed container loses /run, and the hub may have got another key since."""
    host = network.hub
    with hub(network) as run:
        run("lease", LONG_LEASE)
        run("start")
        network.bring_up_remotes("10.231.8.1")
        assert reaches(network.remotes[0])
    host.run("rm", "-r", "/run/nefia-tunnels")
    write_tunnel(network.hub_file.parent, {"PrivateKey": new_pair().private})
    with hub(network) as run:
        run("fence")  # The clean-up has wg-quick too, which would hide a failure.
    assert described(host) == ""


@pytest.mark.parametrize("harm", ["rm", "echo mistake >>"])
@pytest.mark.smoke
def test_a_link_that_may_be_the_hub_keeps_its_lease(network: TunnelEnds, harm: str) -> None:
    """A container of 0.5.0 has left it, and the tunnel's file is lost or wrong."""
    host = network.hub
    with hub(network) as run, hub(network) as next_guard:
        run("start")
        assert next_guard("present")  # The runner has read the file by now.
        host.run("sh", "-ec", "rm -r /run/nefia-tunnels; ip link set wg0 alias ''")
        host.shell(f"{harm} {network.hub_file}")
        next_guard("leftovers")
        assert described(host)
        assert "nefia_wg0" in host.run("nft", "list", "tables")


@pytest.mark.release
def test_the_mark_comes_back_after_a_hooks_alias(network: TunnelEnds) -> None:
    with_hooks(network, "PostUp = ip link set %i alias office")
    with hub(network) as run:
        run("start")
        assert "alias nefia" in described(network.hub)
