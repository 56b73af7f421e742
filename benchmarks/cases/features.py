"""The features: how each fills a hub, and what is then asked through each interface."""

import json
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address
from pathlib import Path

import msgspec
from attrs import evolve, frozen

from benchmarks.cases import connection_log
from benchmarks.cases.hub import PATIENCE_SECONDS, Hub
from benchmarks.portal import add_peers
from nefia.api.hub.access_policy import Policy
from nefia.api.hub.assignments import MAX_ASSIGNMENTS
from nefia.cli.hub.tunnel.policy_file import document
from nefia.hub.service import LAST_ENDPOINT_SECONDS
from nefia.state.records import Identity
from nefia.tls.tunnel_keys import new_private_key, public_key_of
from tests.waiting import at_leisure

# The usual sizes.
TASKS = 10_000
KEYS = 2_000
SESSIONS = 500
DEVICES = 600
IMPORTED_DEVICES = 100
RULES_OF_A_GROUP = 20
TEXT_BYTES = 6_000

GROUPS = 5
QUEUES = 20
WRITERS = 16
PERSON = Identity.local("person-17").id


@frozen
class Case:
    interface: str
    name: str
    run: Callable[[Hub], object]
    is_repeatable: bool = True


@frozen
class Feature:
    fills: Sequence[Callable[[Hub], None]]
    cases: Sequence[Case]


def command(line: str) -> Case:
    return Case("command", f"`{line}`", lambda hub: hub.command(*line.split()))


def python(name: str, run: Callable[[Hub], object]) -> Case:
    return Case("Python", name, run)


def tool(name: str, **arguments: object) -> Case:
    return Case("MCP", f"`{name}`", lambda hub: hub.tool(name, **arguments))


def http(path: str) -> Case:
    return Case("HTTP", f"`{path}`", lambda hub: hub.http(path))


def page(path: str, **fields: str) -> Case:
    return Case("portal", f"`{path}`", lambda hub: hub.page(path, **fields))


def once(case: Case) -> Case:
    return evolve(case, is_repeatable=False)


def text(hub: Hub) -> str:
    return "x" * (hub.scale * TEXT_BYTES)


def payloads(count: int) -> list[object]:
    return [{"invoice": number, "to": f"{number}@example.org"} for number in range(count)]


def concurrently(write: Callable[[int], object], count: int) -> None:
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(count)))


def add_tasks(hub: Hub) -> None:
    for number in range(QUEUES):
        hub.client.push_many(payloads(hub.scale * TASKS // QUEUES), queue=f"q{number}")


def add_keys(hub: Hub) -> None:
    concurrently(lambda number: hub.client.kv.put(f"key/{number}", "x" * 100), hub.scale * KEYS)


def add_sessions(hub: Hub) -> None:
    concurrently(lambda number: hub.client.open_session(f"h{number % 50}"), hub.scale * SESSIONS)


def add_devices(hub: Hub) -> None:
    add_peers(hub.node, range(hub.scale * DEVICES), GROUPS)


def write_import(hub: Hub) -> None:
    first = IPv4Address("10.77.100.1")
    peers = [
        f"[Peer]\nPublicKey = {public_key_of(new_private_key())}\nAllowedIPs = {first + number}\n"
        for number in range(hub.scale * IMPORTED_DEVICES)
    ]
    tunnel = json.loads(hub.node.config.read_text())["services"][0]
    interface = Path(tunnel["config"]).read_text()
    (hub.directory / "peers.conf").write_text("\n".join([interface, *peers]))


def add_people(hub: Hub) -> None:
    numbers = range(hub.scale * DEVICES)
    pairs = [{"device": f"peer-{n}", "person": f"person-{n}", "keep_key": True} for n in numbers]
    for first in range(0, len(pairs), MAX_ASSIGNMENTS):
        part = pairs[first : first + MAX_ASSIGNMENTS]
        hub.node.call("person_assign_many", PATIENCE_SECONDS, assignments=part)


def policy(hub: Hub, host: int) -> dict[str, object]:
    """All devices reach the office, and each group has rules of its own."""
    rules: list[object] = []
    for group in (f"g{n}" for n in range(GROUPS)):
        rules.append({"group": group, "to": "office", "excluded": ["payroll"]})
        rules.append({"group": group, "to": "group:g0", "ports": "631/tcp"})
        rules += [
            {"group": group, "to": f"10.1.{n}.{host}", "ports": f"{1 + n % 20}/tcp"}
            for n in range(hub.scale * RULES_OF_A_GROUP - 2)
        ]
    names = {"office": ["10.99.0.0/24"], "payroll": ["10.99.0.20"]}
    expected = [{"group": f"g{n}", "to": "payroll", "reaches": False} for n in range(GROUPS)]
    return {"default": "none", "names": names, "rules": rules, "expectations": expected}


def add_rules(hub: Hub) -> None:
    applied = hub.node.call("tunnel_access_apply", PATIENCE_SECONDS, policy=policy(hub, host=2))
    assert applied["in_effect"]
    other = document(msgspec.convert(policy(hub, host=3), Policy))
    (hub.directory / "other.yaml").write_text(json.dumps(other))


def add_connections(hub: Hub) -> None:
    connection_log.fill(hub.node, hub.scale * DEVICES)
    time.sleep(LAST_ENDPOINT_SECONDS)  # Until then, a new hub calls all of its devices.
    hub.sign_in()


def restart_tunnel(hub: Hub) -> None:
    hub.node.call("service_stop", PATIENCE_SECONDS, name="wg0")
    hub.node.call("service_start", PATIENCE_SECONDS, name="wg0")
    at_leisure(hub.node.runs_services, "the tunnel runs", PATIENCE_SECONDS, pause=0.02)


def claim_and_ack(hub: Hub) -> None:
    hub.client.ack(hub.client.claim("q1"), text(hub))


FEATURES = {
    "queue": Feature(
        [add_tasks],
        [
            python("`push` of a text", lambda hub: hub.client.push(text(hub))),
            python(
                "`push_many`",
                lambda hub: hub.client.push_many(payloads(hub.scale * TASKS // 10), queue="many"),
            ),
            once(command("queue remove --queue many --state pending")),
            python("`claim` and `ack` with a text", claim_and_ack),
            python("`tasks`, all", lambda hub: list(hub.client.tasks())),
            command("queue push 1"),
            command("queue show 17"),
            command("queue stats"),
            command("queue list"),
            command("queue list -o json"),
            command("queue list --failed"),
            tool("queue.stats"),
            tool("queue.list", limit=200),
            tool("queue.show", id=17),
        ],
    ),
    "kv": Feature(
        [add_keys],
        [
            python("`kv.put` of a text", lambda hub: hub.client.kv.put("text", text(hub))),
            python("`kv.get` of a text", lambda hub: hub.client.kv.get("text")),
            python("`kv.list`, all", lambda hub: list(hub.client.kv.list())),
            command("kv put key 1"),
            command("kv get text"),
            command("kv list"),
            tool("kv.get", key="text"),
            tool("kv.list", limit=200),
        ],
    ),
    "sessions": Feature(
        [add_sessions],
        [
            python("`open_session`", lambda hub: hub.client.open_session("h1")),
            python("`sessions`, all", lambda hub: list(hub.client.sessions())),
            command("session list"),
            command("session list --host h7"),
            tool("session.list", host="h7"),
        ],
    ),
    "tunnel": Feature(
        [add_devices, write_import],
        [
            once(command("tunnel add laptop")),
            once(command("tunnel import ./peers.conf --yes")),
            command("tunnel list"),
            command("tunnel show peer-17"),
            once(command("tunnel set peer-17 --group g1")),
            once(command("tunnel remove laptop")),
            command("tunnel dns show"),
            page("/"),
            page("/?search=peer-17"),
            page("/device?name=peer-17"),
            page("/invitations"),
            page("/invitations/new"),
            Case("Python", "a restart of the tunnel", restart_tunnel, is_repeatable=False),
        ],
    ),
    "people": Feature(
        [add_devices, add_people],
        [
            command("person list"),
            command("person show person-17"),
            once(command("person suspend person-18")),
            tool("person.list", search="person-17"),
            page("/people"),
            page(f"/person?id={PERSON}"),
            page("/sign-ins"),
        ],
    ),
    "access": Feature(
        [add_devices, add_rules],
        [
            command("tunnel access show"),
            command("tunnel access export"),
            command("tunnel access who office"),
            command("tunnel access name office 10.99.0.0/25 --dry-run"),
            command("tunnel access apply ./other.yaml --dry-run"),
            page("/access"),
            page("/access/who?to=office"),
            page("/access/name?name=office", networks="10.99.0.0/25"),
        ],
    ),
    "log": Feature(
        [add_devices, add_people, add_connections],
        [
            command("tunnel log show"),
            command("tunnel log show peer-17"),
            command("tunnel log show --person person-17"),
            command("tunnel log show --search 10.77.1.18 --at 2026-03-10"),
            command("tunnel log show --search nobody"),
            page("/connections"),
            page(f"/connections?person={PERSON}"),
            page("/connections?from=2026-03-10&to=2026-03-10"),
            page("/connections?search=person"),
            page("/connections?search=nobody"),
        ],
    ),
    "cluster": Feature(
        [add_tasks, add_devices],
        [
            command("cluster status"),
            command("cluster members"),
            command("cluster history"),
            command("service list"),
            command("config check"),
            python("`status`", lambda hub: hub.client.call("status")),
            tool("cluster.status"),
            tool("cluster.history"),
            tool("service.list"),
            http("/readyz"),
            http("/metrics"),
            http("/api/overview"),
            page("/machines"),
            page("/history"),
        ],
    ),
    "snapshot": Feature(
        [add_tasks],
        [
            once(command("snapshot save ./saved")),
            command("snapshot inspect ./saved"),
            once(command("snapshot restore ./saved --yes")),
        ],
    ),
}
"""They run in this order. `snapshot` is the last, since a restore ends the portal's sign-in."""
