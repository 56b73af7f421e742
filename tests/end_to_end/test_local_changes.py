"""A push undoes neither what a service has written on a server, nor an edit on the leader."""

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines, shop_of

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

PUSH = ("config", "push", "--yes")


@pytest.mark.parametrize("has_pushed", [False, True])
def test_the_uploads_of_a_root_command_stop_a_push(workdir, has_pushed):
    with machines(workdir, 2) as (_, (leader, standby)):
        leader.write("shop/media/index", "")
        leader.found([shop_of(leader)])
        standby.join(leader)
        if has_pushed:
            leader.ok(*PUSH)
        leader.write("shop/media/a.jpg", "a")
        leader.write("shop/media/index", "a.jpg")
        standby.write("shop/version", "VERSION=2\n")

        said = standby.refused(*PUSH)
        assert f"node-1: {leader.seen}/shop/media/a.jpg" in said
        assert f"node-1: {leader.seen}/shop/media/index" in said
        assert leader.tree("shop/media") == {"a.jpg": "a", "index": "a.jpg"}

        standby.ok(*PUSH, "--force")
        assert leader.tree("shop/media") == {"index": ""}


def test_a_former_leader_keeps_its_uploads_and_pushed_code_can_be_deleted(workdir):
    with machines(workdir, 2) as (_, (leader, standby)):
        leader.write("shop/old.py", "")
        leader.found([shop_of(leader)])
        standby.join(leader)
        leader.ok(*PUSH)
        (leader.disk / "shop/old.py").unlink()
        leader.ok(*PUSH)
        assert "old.py" not in standby.tree("shop")

        standby.write("shop/a.jpg", "a")
        assert "node-2" in leader.refused(*PUSH)
        assert "node-2" in leader.refused("config", "rollback", "--yes")
        assert standby.tree("shop")["a.jpg"] == "a"
