"""A project whose image is built from its own sources never runs old code after a push."""

import re

from tests.lab.procedures import PUSH, edit
from tests.trials.compose.machines import make_image
from tests.trials.compose.steps import push, settled

SERVICES = """services:
  - name: shop
    kind: compose
    file: /srv/shop/compose.yaml
    files: [/srv/shop/web]
    accept_local_data: []
"""
FILES = {
    "srv/shop/compose.yaml": "services: {web: {build: web, image: web, command: serve}}\n",
    "srv/shop/web/Dockerfile": "FROM base\nCOPY code /code\n",
    "srv/shop/web/code": "first\n",
    "srv/shop/web/README": "first\n",
}


def test_a_changed_source_is_refused_until_the_printed_command_has_built_it(site):
    first, *others = site.machines

    def build_as_told() -> None:
        refusal = first.type(PUSH, fails=True)
        first.type(re.search(r"would run the old code; run (.*)", refusal)[1])

    def copy_image() -> None:
        first.type("docker save --output=/shared/web.tar web")
        for machine in others:
            machine.type("docker load --input=/shared/web.tar")

    make_image([first], "base", {"serve": "trap exit TERM; sleep 1d & wait"})
    for path, text in FILES.items():
        first.write(path, text)
    first.type("docker compose -f /srv/shop/compose.yaml build")
    copy_image()
    push(site, SERVICES)

    edit(first, "first", "second", "srv/shop/web/code")
    build_as_told()
    copy_image()
    first.type(PUSH)
    assert "second" in settled(site, "shop").type("docker exec shop-web-1 cat /code")

    edit(first, "first", "second", "srv/shop/web/README")
    build_as_told()  # The image stays the same.
    assert "README: changed" in first.type("nefia config push --dry-run")
