"""Containers that an earlier version of a project has left, or a start that was interrupted."""

import pytest

from tests.lab.procedures import PUSH
from tests.trials.compose.machines import DockerHost, make_image
from tests.trials.compose.steps import deployed, settled
from tests.trials.programs.steps import MOVE_SECONDS
from tests.waiting import at_leisure

PROJECT = """
name: {project}
services:
  {part}: {{image: db, command: store, restart: always, {keys}}}
"""
HALF_A_START = """set -e
docker inspect --format='{{range $k, $v := .Config.Labels}}{{$k}}={{println $v}}{{end}}' db-db-1 \\
    > /root/labels
old=$(docker inspect --format='{{.Id}}' db-db-1)
volume=$(docker inspect --format='{{(index .Mounts 0).Name}}' db-db-1)
docker create --name="$(echo $old | cut -c -12)_db-db-1" --label-file=/root/labels \\
    --label=com.docker.compose.replace=$old --volume=$volume:/data db store
"""


@pytest.fixture(scope="module", autouse=True)
def images(site) -> None:
    make_image(site.machines, "db", {"store": "trap exit TERM; sleep 1d & wait"}, "VOLUME /data")


def project(name: str, part: str, keys: str = "") -> str:
    return PROJECT.format(project=name, part=part, keys=keys)


def parts_of(machine: DockerHost, service: str) -> list[str]:
    """Return the project and the part of each container in the service's slice."""
    labels = '{{.Label "com.docker.compose.project"}}/{{.Label "com.docker.compose.service"}}'
    shown = f"--format={labels}"
    return machine.containers("--all", f"--filter=label=nefia.slice=nefia_{service}.slice", shown)


def change(site, service: str, text: str) -> None:
    site.machines[0].write(f"srv/{service}/compose.yaml", text)
    site.machines[0].type(PUSH)


def test_a_renamed_part_keeps_its_container_name(site):
    keys = "container_name: storefront, tmpfs: [/data]"
    with deployed(site, "shop", project("shop", "web", keys)) as leader:
        change(site, "shop", project("shop", "app", keys))
        assert settled(site, "shop") is leader
        assert parts_of(leader, "shop") == ["shop/app"]


def test_a_container_name_goes_to_a_part_that_starts_first(site):
    with deployed(site, "wiki", project("wiki", "web", "container_name: wiki, tmpfs: [/data]")):
        text = project("wiki", "web", "depends_on: [proxy], tmpfs: [/data]")
        text += "  proxy: {image: db, command: store, container_name: wiki, tmpfs: [/data]}\n"
        change(site, "wiki", text)
        assert {"wiki", "wiki-web-1"} <= {*settled(site, "wiki").containers()}


def test_a_container_that_only_has_the_labels_of_its_image_stays(site):
    """`docker compose build` puts these labels on an image."""
    labels = "--label=com.docker.compose.project=mail --label=com.docker.compose.service=tool"
    leader = site.healthy()
    leader.type(f"docker run --detach --name=by-hand {labels} db store")
    with deployed(site, "mail", project("mail", "web", "tmpfs: [/data]")):
        assert "by-hand" in leader.containers()
    leader.type("docker rm --force by-hand")


def test_a_restart_of_docker_does_not_run_a_project_under_its_former_name(site):
    keys = "tmpfs: [/data]"
    with deployed(site, "blog", project("old", "web", keys)) as leader:
        change(site, "blog", project("new", "web", keys))
        assert settled(site, "blog") is leader
        leader.type("systemctl restart docker")
        at_leisure(lambda: "new-web-1" in settled(site, "blog").containers(), "it runs again")
        assert parts_of(leader, "blog") == ["new/web"]


@pytest.mark.parametrize("is_old_removed", [False, True])
def test_an_interrupted_start_spoils_no_other_and_loses_no_volume(site, is_old_removed):
    """Compose creates OLDID_name with the old one's volumes, removes the old one, and renames."""
    with deployed(site, "db", project("db", "db"), "accept_local_data: ['db:/data']") as leader:
        leader.type("docker exec db-db-1 touch /data/row")
        leader.type("nefia service stop db")
        leader.write("root/interrupt", HALF_A_START)
        leader.type("sh /root/interrupt")
        if is_old_removed:
            leader.type("docker rm db-db-1")
        seen = len(leader.log_text)
        leader.type("nefia service start db")
        at_leisure(lambda: leader.containers() == ["db-db-1"], "it runs", MOVE_SECONDS)
        assert settled(site, "db") is leader
        assert parts_of(leader, "db") == ["db/db"]
        assert "did not start" not in leader.log_text[seen:]
        leader.type("docker exec db-db-1 rm /data/row")
