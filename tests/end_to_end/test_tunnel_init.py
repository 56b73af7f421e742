"""Sets up a gateway from scratch with the commands alone, and a hook that sets a preshared key."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress

import pytest
from ruamel.yaml import YAML

from nefia.tls.tunnel_keys import new_preshared_key
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host
from tests.lab.tunnels import VIRTUAL_IP, Network, needs_wireguard
from tests.trials.tunnel_peers import reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]

FORWARDING = (
    "cat",
    "/proc/sys/net/ipv4/conf/eth0/forwarding",
    "/proc/sys/net/ipv6/conf/all/forwarding",
)


@needs_wireguard
def test_a_gateway_from_scratch(tmp_path):
    with Network(tmp_path, hubs=1, with_nat=False) as network:
        [hub], (client, server) = network.hubs, network.remotes
        hub.run("sysctl", "-qw", "net.ipv4.ip_forward=0", "net.ipv6.conf.all.forwarding=0")
        daemon = Daemon(tmp_path, "node-1", "10.231.8.1:9700", prefix=hub.prefix)
        file, laptop = tmp_path / "wg0.conf", tmp_path / "laptop.conf"

        def nefia(*words):
            return hub.run(*daemon.argv(*words))

        def listed():
            [peer] = daemon.call("tunnel_list")["peers"]
            return peer

        def await_hub():
            until(lambda: daemon.status()["services"][-1]["state"] == "running", "the hub runs")

        where = ("--virtual-ip", f"{VIRTUAL_IP}/24", "--directory", str(tmp_path))
        nefia("tunnel", "init", "--nat", "--network", "10.77.0.0/24,fd77::/64", *where)
        with Cluster([daemon]).form():
            await_hub()
            nefia("tunnel", "add", "Jürgen", "--route", "10.231.8.22", "--output", str(laptop))
            client.run("wg-quick", "up", str(laptop))
            # The server has no route back into the tunnel.
            until(lambda: reaches(client, "10.231.8.22"), "the client is masqueraded")
            assert "10.77.0" not in server.run("ip", "route")
            assert reaches(client, "fd77::1")

            hub.run("ip", "address", "delete", "10.77.0.1/24", "dev", "wg0")
            until(lambda: reaches(client), "the hub's address is back")
            until(lambda: listed()["latest_handshake"], "the handshake is noticed")

            nefia("tunnel", "disable", "Jürgen")
            assert not reaches(client)
            secret, key = tmp_path / "secret", listed()["public_key"]
            secret.write_text(new_preshared_key())
            with file.open("a") as more:
                more.write(f"PostUp = wg set %i peer {key} preshared-key {secret}\n")
            nefia("service", "restart", "wg0")
            await_hub()
            assert key not in hub.run("wg", "show", "wg0", "peers")
            peer = listed()
            assert (peer["state"], peer["has_preshared_key"]) == ("disabled", True)
            assert peer["latest_handshake"], "of the hub before"

            hub_key = hub.run("wg", "show", "wg0", "public-key").strip()
            client.run("wg", "set", "laptop", "peer", hub_key, "preshared-key", str(secret))
            nefia("tunnel", "enable", "Jürgen")
            until(lambda: reaches(client), "the hub calls it with the hook's key")
            assert secret.read_text() in hub.run("wg", "show", "wg0", "preshared-keys")
            history = json.dumps(daemon.call("history"), ensure_ascii=False)
            assert "Jürgen of wg0 is enabled" in history
            assert daemon.stop() == 0
        assert hub.run(*FORWARDING).split() == ["1", "1"]
        assert hub.run("cat", "/proc/sys/net/ipv6/conf/eth0/accept_ra") == "2\n"
        assert hub.run("nft", "list", "ruleset") == ""


@needs_wireguard
def test_a_tunnel_that_is_not_configured_any_more_is_cleaned_up(tmp_path):
    """The daemon and the guard are killed, and the tunnel leaves nefia.yaml before they return."""
    with Host() as host:
        daemon = Daemon(tmp_path, "node-1", "127.0.0.1:9700", prefix=host.prefix)
        host.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        where = ("--endpoint", "192.0.2.10:51820", "--directory", str(tmp_path))
        host.run(*daemon.argv("tunnel", "init", "--nat", *where))
        with (tmp_path / "wg0.conf").open("a") as file:
            file.write("PostUp = nft add table own\nPostDown = nft delete table own\n")
        with Cluster([daemon]).form():
            until(lambda: daemon.status()["services"][0]["state"] == "running", "the hub runs")
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in set(host.processes()) - {host.pid}:
                    with suppress(ProcessLookupError):
                        os.kill(pid, number)
            daemon.kill()
            assert "masquerade" in host.run("nft", "list", "ruleset")
            values = YAML(typ="safe", pure=True).load(daemon.config)
            values["services"] = [{"name": "other", "kind": "hook"}]
            daemon.config.write_text(json.dumps(values))
            daemon.start()
            until(lambda: host.run("nft", "list", "ruleset") == "", "all rules are gone")
            assert host.run("cat", "/proc/sys/net/ipv4/conf/default/forwarding") == "1\n"
            daemon.stop()


@needs_wireguard
def test_a_removed_key_that_a_hook_adds_opens_no_connection(tmp_path):
    """The hook adds the peer, pings it, and waits while the test tries with and without the
    rule.
    """
    with Network(tmp_path, hubs=1, with_nat=False) as network:
        [hub], client, key = network.hubs, network.remotes[0], network.remote_keys[0].public
        network.bring_up_remotes("10.231.8.1")
        port = client.run("wg", "show", "wg0", "listen-port").strip()
        daemon = Daemon(tmp_path, "node-1", "10.231.8.1:9700", prefix=hub.prefix)
        service = {"name": "wg0", "kind": "wireguard", "config": str(network.hub_file)}
        values = json.loads(daemon.config.read_text())
        daemon.config.write_text(
            json.dumps(values | {"services": [service | {"start_timeout": "1m"}]})
        )

        def await_hub():
            until(lambda: daemon.status()["services"][0]["state"] == "running", "the hub runs")

        with Cluster([daemon]).form():
            await_hub()
            daemon.call("tunnel_remove", name=key)
            daemon.call("service_stop", name="wg0")
            waits = tmp_path / "waits"
            hook = (
                f"wg set %i peer {key} allowed-ips 10.77.0.11 endpoint 10.231.8.21:{port}; "
                f"ping -c1 -W9 10.77.0.11; touch {waits}; while [ -e {waits} ]; do sleep 0.05; done"
            )
            with network.hub_file.open("a") as file:
                file.write(f"[Interface]\nPostUp = {hook}\n")
            daemon.ask("service_start", name="wg0")
            until(waits.exists, "the hook has had its reply")
            assert not reaches(client)
            hub.run("nft", "flush", "chain", "inet", "nefia_wg0", "starting")
            until(lambda: reaches(client), "it would get in without the rule")
            waits.unlink()
            await_hub()
            assert key not in hub.run("wg", "show", "wg0", "peers")
            assert "starting" not in hub.run("nft", "list", "ruleset")
            daemon.stop()
