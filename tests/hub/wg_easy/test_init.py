"""`nefia tunnel init --from` beside a hub that exists."""

import pytest

from nefia.config.tunnel.wg_quick import read_tunnel_file
from tests.cli.conftest import environment as environment
from tests.cli.fake_daemon import run
from tests.config.portal_hub import hub as hub
from tests.config.portal_hub import loaded
from tests.hub.wg_easy.data import HUB_KEY, write_14


def test_it_needs_the_endpoint_and_replaces_no_key(hub, tmp_path):
    def init(*words):
        where = f"--config={hub}", f"--directory={hub.parent}"
        return run("tunnel", "init", *where, f"--from={write_14(tmp_path, [])}", *words)

    assert "does not say what the clients dial" in init("wg1").stderr
    assert "WG_PORT" in init("wg1", "--var=WG_PORT=${PORT}").stderr
    assert "another NAME" in init("--var=WG_HOST=b.example").stderr
    assert init("wg1", "--endpoint=b.example:443").exit_code == 0
    old, new = loaded(hub).services
    assert read_tunnel_file(old.config).private_key != HUB_KEY
    file = read_tunnel_file(new.config)
    assert (file.private_key, file.listen_port, file.hooks) == (HUB_KEY, 443, ())
    assert (new.endpoint, new.gateway) == ("b.example:443", True)


@pytest.mark.parametrize(
    ("post_up", "has_nat"),
    [
        ("", True),
        ("iptables -A FORWARD -i wg0 -j ACCEPT; iptables -A FORWARD -o wg0 -j ACCEPT;", False),
        ("true", False),
        ("iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE", True),
        ("echo up && /etc/wireguard/up.sh", True),
    ],
)
def test_a_wg_easy_without_nat_stays_without(hub, tmp_path, post_up, has_nat):
    where = f"--config={hub}", f"--directory={hub.parent}", f"--from={write_14(tmp_path, [])}"
    variables = "--var=WG_HOST=b.example", "--var=WG_PORT=443", f"--var=WG_POST_UP={post_up}"
    result = run("tunnel", "init", "wg1", *where, *variables)
    assert (loaded(hub).services[1].nat, "has no NAT" in result.stderr) == (has_nat, not has_nat)


def test_it_says_what_the_new_hub_does_not_take_over(hub, tmp_path):
    where = f"--config={hub}", f"--directory={hub.parent}", f"--from={write_14(tmp_path, [])}"
    variables = "--var=WG_HOST=b.example", "--var=WG_PORT=443", "--var=WG_DEFAULT_DNS=10.8.1.3"
    result = run("tunnel", "init", "wg1", *where, *variables)
    assert result.exit_code == 0
    assert "Clients ask the name server 10.8.1.3" in result.stderr
