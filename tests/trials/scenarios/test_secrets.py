"""No secret gets into status, the journal or the page, and none outlasts a purge."""

import json
import re
from base64 import b64encode
from collections.abc import Iterable
from pathlib import Path

from nefia.config.parsing.reactor_files import how_to_make_secret
from tests.lab.daemon import PATIENT
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import SERVICES, TUNNEL, ManualHub
from tests.lab.procedures import PUSH, append, edit, join, lead_with
from tests.lab.site import Site
from tests.trials.scenarios.haproxy import HAPROXY, await_page, form_with_haproxy
from tests.trials.scenarios.steps import rotate_line, tunnel_key
from tests.waiting import at_leisure

TOKEN = "Zq7Xw9Kp2Vb5Nj8Rt4Ym6Hg3"
ENV = f"    env: {{TOKEN: {TOKEN}}}\n"
TALKATIVE = f"""\
  - name: reactor
    kind: reactor
    listen: "0.0.0.0:9500"
    token_file: reactor-token
{ENV}    rules:
      - name: who
        match: {{type: who}}
        do:
          - action: exec
            user: nobody
            run: [sh, -c, 'echo "as $$(id -un) with $$TOKEN" > /dev/stderr; ! ls /var/lib/nefia']
  - name: api
    kind: hook
    on_promote: [sh, -c, 'test ! -e /run/broken || {{ echo "refused: $TOKEN"; exit 22; }}']
    on_failure: retry
{ENV}http:
  listen: "0.0.0.0:9780"
  hosts: [hub.example.org]
"""
PLACES = ("/etc", "/var", "/run", "/tmp", "/root", "/home", "/srv", "/opt", "/usr/local")


def holders(machine: NspawnMachine, secrets: Iterable[str]) -> set[str]:
    """Return the machine's files that contain one of the secrets, plain or in base64."""
    patterns = [f"--regexp={form}" for secret in secrets for form in spellings(secret)]
    search = ("grep", "--recursive", "--files-with-matches", "--fixed-strings", "--devices=skip")
    return {*machine.run(*search, *patterns, *PLACES, check=False).stdout.splitlines()}


def spellings(secret: str) -> list[str]:
    """In base64, a text has one spelling for each offset."""
    return [secret, *(b64encode(secret[skip:].encode()).decode()[:-4] for skip in range(3))]


def fetched(hub: ManualHub, machine: NspawnMachine, path: str, *options: str) -> str:
    url = f"http://{machine.ip}:9780{path}"
    return hub.remote.run("curl", "--silent", "--noproxy", "*", *options, url)


def test_a_printed_secret_is_masked_everywhere(site: Site, hub: ManualHub):
    """A hook and an `exec` print their token. A witness stores the history too."""
    site.add_machine().type(how_to_make_secret(Path("/etc/nefia/reactor-token")))
    first, second = hub.form(PATIENT, SERVICES + TALKATIVE, count=2)
    join(first, witness := site.add_machine(), "--witness")
    lead_with(site, first)
    first.type("nefia event send --type who")
    tasks = ("nefia", "queue", "list", "--queue", "_reactor", "--state", "done", "-o", "json")
    at_leisure(lambda: "as nobody with ${TOKEN}" in first.run(*tasks).stdout, "the exec has run")

    first.type("touch /run/broken; nefia service restart api || true")
    history = ("nefia", "cluster", "history")
    at_leisure(
        lambda: "refused: ${TOKEN}" in witness.run(*history).stdout, "the failure is recorded"
    )
    assert "refused: ${TOKEN}" in second.type("nefia cluster why || true")
    [reason] = json.loads(fetched(hub, first, "/leader"))["reasons"]
    assert reason.startswith("service api is down")
    for machine in (first, second):
        for path in ("/leader", "/api/overview", "/metrics"):
            assert "refused: " not in fetched(hub, machine, path)
    assert "api failed" in fetched(hub, first, "/api/overview", "-H", "Host: hub.example.org")
    assert "http.hosts" in fetched(hub, first, "/api/overview", "-H", "Host: rebound.example")
    journal = first.journal()
    assert "refused: ${TOKEN}" in journal
    assert TOKEN not in journal
    assert holders(witness, [TOKEN]) == set()


def private_keys(site: Site) -> set[str]:
    """Return the last full line of each private key in /etc/nefia. The first is often alike."""
    texts = (p.read_text() for m in site.powered for p in m.root.glob("etc/nefia/**/*key.pem*"))
    return {re.findall(r"(?m)^[\w+/]{64}$", text)[-1] for text in texts}


def test_no_secret_outlasts_a_purge(site: Site, hub: ManualHub):
    """After pushes, an invitation and new keys, only the services' own files keep a secret."""
    pages = ("first-Fj3Ld8Sx5Qa1", "second-Wm6Cz2Ht9Ue4")
    first, second, _ = form_with_haproxy(hub, pages[0], ENV)
    keys = private_keys(site)
    hub_key = tunnel_key(first)
    edit(first, *pages, HAPROXY)
    first.type(PUSH)
    append(first, "# An edit that the next push overwrites.\n", HAPROXY)
    edit(second, TOKEN, TOKEN[::-1])
    second.type(f"{PUSH} --force")
    await_page(hub, pages[1])
    second.type(rotate_line(site))
    told = first.type("nefia cert operator-key --replace")
    keys |= private_keys(site)
    for machine in site.powered[1:]:
        machine.type(re.search("nefia cert operator-key --pin .*", told)[0])
    second.type("nefia cert issue --node node-8 --directory /etc/nefia")
    second.type("nefia cluster invite node-9")
    keys |= private_keys(site)

    nefias = (*keys, TOKEN, TOKEN[::-1], pages[0])
    for machine in site.powered:
        for copied in (hub_key, pages[0]):
            assert any("/.push/" in each for each in holders(machine, [copied]))
        assert "/etc/nefia/cluster-key.pem" in holders(machine, nefias)
        machine.type("apt-get purge --yes nefia")
        assert holders(machine, nefias) == set()
        assert holders(machine, [hub_key, pages[1]]) == {f"/{TUNNEL}", f"/{HAPROXY}"}
        assert not [*machine.root.glob("var/lib/nefia*")]
        assert not [path for path in machine.root.glob("etc/nefia/**/*") if path.is_file()]
