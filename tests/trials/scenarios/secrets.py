"""No secret gets into status, the journal or the page, and none outlasts a purge."""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Iterable

from tests.lab.machines.nspawn import Machine
from tests.trials.hub import PATIENT_CONFIG, Hub, form, join
from tests.trials.scenarios.certificates import rotate_line
from tests.trials.scenarios.files import HAPROXY, TUNNEL, await_page, form_with_site
from tests.trials.scenarios.push import edit
from tests.waiting import at_leisure

TOKEN = "Zq7Xw9Kp2Vb5Nj8Rt4Ym6Hg3"
ENV = f"    env: {{TOKEN: {TOKEN}}}\n"
TALKATIVE = f"""\
  - name: reactor
    kind: reactor
    listen: "0.0.0.0:9500"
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


def holders(machine: Machine, secrets: Iterable[str]) -> set[str]:
    """Return the machine's files that contain one of the secrets, plain or in base64."""
    patterns = [f"--regexp={form}" for secret in secrets for form in spellings(secret)]
    search = ("grep", "--recursive", "--files-with-matches", "--fixed-strings", "--devices=skip")
    return {*machine.run(*search, *patterns, *PLACES, check=False).stdout.splitlines()}


def spellings(secret: str) -> list[str]:
    """In base64, a text has one spelling for each offset."""
    return [secret, *(b64encode(secret[skip:].encode()).decode()[:-4] for skip in range(3))]


def fetched(hub: Hub, machine: Machine, path: str, *options: str) -> str:
    url = f"http://{machine.address}:9780{path}"
    return hub.remote.run("curl", "--silent", "--noproxy", "*", *options, url)


def output(hub: Hub) -> None:
    """A hook and an `exec` print their token. A witness stores the history too."""
    first, second = form(hub, 2, config=PATIENT_CONFIG + TALKATIVE)
    join(hub, first, witness := hub.add("node-3"), "--witness")
    hub.lead_with(first)
    hub.type(first, "nefia event send --type who")
    tasks = ("nefia", "queue", "list", "--queue", "_reactor", "--state", "done", "-o", "json")
    at_leisure(lambda: "as nobody with ***" in first.run(*tasks).stdout, "the exec has run")

    hub.type(first, "touch /run/broken; nefia service restart api || true")
    history = ("nefia", "cluster", "history")
    at_leisure(lambda: "refused: ***" in witness.run(*history).stdout, "the failure is recorded")
    assert "refused: ***" in hub.type(second, "nefia cluster why || true")
    [reason] = json.loads(fetched(hub, first, "/leader"))["reasons"]
    hub.say(f"/leader: {reason}")
    assert reason.startswith("service api is down")
    for machine in (first, second):
        for path in ("/leader", "/api/overview", "/metrics"):
            assert "refused: " not in fetched(hub, machine, path)
    assert "api failed" in fetched(hub, first, "/api/overview", "-H", "Host: hub.example.org")
    assert "http.hosts" in fetched(hub, first, "/api/overview", "-H", "Host: rebound.example")
    journal = hub.type(first, "journalctl --output=cat", shows=False)
    assert "refused: ***" in journal
    assert TOKEN not in journal
    assert holders(witness, [TOKEN]) == set()


def private_keys(hub: Hub) -> set[str]:
    """Return the last full line of each private key in /etc/nefia. The first is often alike."""
    texts = (p.read_text() for m in hub.machines for p in m.root.glob("etc/nefia/**/*key.pem*"))
    return {re.findall(r"(?m)^[\w+/]{64}$", text)[-1] for text in texts}


def purge(hub: Hub) -> None:
    """After pushes, an invitation and new keys, only the services' own files keep a secret."""
    pages = ("first-Fj3Ld8Sx5Qa1", "second-Wm6Cz2Ht9Ue4")
    first, second, _ = form_with_site(hub, pages[0], ENV)
    keys = private_keys(hub)
    tunnel_key = re.search(r"PrivateKey = (\S+)", (first.root / TUNNEL).read_text())[1]
    edit(hub, first, *pages, HAPROXY)
    hub.type(first, "nefia config push --yes")
    edit(hub, first, "", "# An edit that the next push overwrites.\n", HAPROXY)
    edit(hub, second, TOKEN, TOKEN[::-1])
    hub.type(second, "nefia config push --yes")
    await_page(hub, pages[1])
    hub.type(second, rotate_line(hub))
    told = hub.type(first, "nefia cert operator-key --replace")
    keys |= private_keys(hub)
    for machine in hub.machines[1:]:
        hub.type(machine, re.search("nefia cert operator-key --pin .*", told)[0])
    hub.type(second, "nefia cert issue --node node-8 --directory /etc/nefia")
    hub.type(second, "nefia cluster invite node-9", shows=False)
    keys |= private_keys(hub)
    hub.say(f"{len(keys)} private keys of nefia have existed")

    nefias = (*keys, TOKEN, TOKEN[::-1], pages[0])
    for machine in hub.machines:
        for copied in (tunnel_key, pages[0]):
            assert any("/.push/" in each for each in holders(machine, [copied]))
        assert "/etc/nefia/cluster-key.pem" in holders(machine, nefias)
        hub.type(machine, "apt-get purge --yes nefia", shows=False)
        assert holders(machine, nefias) == set()
        assert holders(machine, [tunnel_key, pages[1]]) == {f"/{TUNNEL}", f"/{HAPROXY}"}
        assert not [*machine.root.glob("var/lib/nefia*")]
        assert not [path for path in machine.root.glob("etc/nefia/**/*") if path.is_file()]
        hub.say(f"{machine.name} has no secret but those in /{TUNNEL} and /{HAPROXY}")


SCENARIOS = (output, purge)
