"""`nefia tunnel init --from` beside a hub that exists."""

from nefia.config.tunnel.wg_quick import read_tunnel_file
from tests.cli.conftest import environment as environment
from tests.cli.fake_daemon import run
from tests.config.test_portal import hub as hub
from tests.config.test_portal import loaded
from tests.wg_easy.data import HUB_KEY, write_14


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
