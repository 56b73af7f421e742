"""A configuration at its stated limits gets through a failure, a push and a failover.

No leader may lose its lease on the way. One nefia.yaml cannot hold all limits at once, so each
case has some of them.
"""

import json
from ipaddress import IPv4Address

import pytest

from nefia.config.files import sets
from nefia.config.parsing.reader import MAX_CONFIG_BYTES
from nefia.config.schema import reactor
from nefia.config.schema.data import MAX_PLACES
from nefia.config.schema.grants import MAX_GRANTED
from nefia.config.schema.service_base import MAX_ARGUMENTS, MAX_FILES, MAX_REQUIRED, MAX_VARIABLES
from nefia.config.schema.services import MAX_ADDRESSES, MAX_ROUTES
from nefia.config.schema.top_level import MAX_SERVICES
from tests.lab import faults
from tests.lab.hosts import needs_hosts
from tests.lab.services import command
from tests.trials.deployments.servers import three_servers
from tests.waiting import at_leisure

pytestmark = needs_hosts

SETTLE_SECONDS = 120
SLEEP = ("sleep", "infinity")


def listed(server, *names):
    """Create these files on the server, and return their paths for `files:`."""
    for name in names:
        server.write(f"l/{name}", name, 0o644)
    return [f"{server.seen}/l/{name}" for name in names]


def many_services(server):
    names = [f"s{number}" for number in range(MAX_SERVICES - 1)]
    services = [command(name, *SLEEP, files=listed(server, name)) for name in names]
    services[-1]["requires"] = names[:MAX_REQUIRED]
    return services


def long_lists(server):
    passing = ["true", *map(str, range(MAX_ARGUMENTS - 1))]
    commands = ("migrate", "before_start", "ready", "check", "can_run", "validate")
    granted = [f"g{number}" for number in range(MAX_GRANTED)]
    service = command(
        "lists",
        *SLEEP,
        *["1"] * (MAX_ARGUMENTS - len(SLEEP)),
        **dict.fromkeys(commands, passing),
        env={f"V{number}": "value" for number in range(MAX_VARIABLES)},
        files=listed(server, *map(str, range(MAX_FILES))),
        accept_local_data=[f"{server.seen}/d/{number}" for number in range(MAX_PLACES)],
        queues=granted,
        keys=granted,
    )
    return [service, {"name": "hook", "kind": "hook", "on_promote": passing, "on_demote": passing}]


def many_addresses(server):
    first = IPv4Address("198.18.0.1")
    addresses = [f"{first + number}/32" for number in range(MAX_ADDRESSES)]
    routes = [{"to": f"198.19.{number}.0/24"} for number in range(MAX_ROUTES)]
    keys = {"interface": "eth0", "addresses": addresses, "routes": routes}
    return [{"name": "addresses", "kind": "address", **keys}]


def many_rules(server):
    def fields(count):
        return {f"f{number}": "value" for number in range(count)}

    enqueue = {"action": "enqueue"}
    alert = {"action": "alert", "payload": fields(reactor.MAX_PAYLOAD_FIELDS)}
    run = {"action": "exec", "run": ["true", *map(str, range(reactor.MAX_ARGUMENTS - 1))]}
    rules = [
        {"name": f"r{number}", "do": [enqueue] * reactor.MAX_ACTIONS}
        for number in range(reactor.MAX_RULES - 1)
    ]
    match = {"data": fields(reactor.MAX_CONDITIONS)}
    rules.append({"name": "wide", "match": match, "do": [alert, run]})
    return [{"name": "reactor", "kind": "reactor", "rules": rules}]


def large_tree(server):
    top = server.disk / "tree"
    deepest = top.joinpath(*["d"] * (sets.MAX_DEPTH - 1))
    deepest.mkdir(parents=True)
    count = sets.MAX_ENTRIES - sets.MAX_DEPTH - 2  # `app` has two entries.
    size = (sets.MAX_BYTES - 1024) // count
    for number in range(count):
        (deepest / str(number)).write_bytes(str(number).encode().ljust(size))
    return [command("tree", *SLEEP, files=[f"{server.seen}/tree"])]


def long_file(server):
    """The other servers have the key `peers` too, and `app` takes some room."""
    size = (MAX_CONFIG_BYTES - 4096 - len(json.dumps(server.settings()))) // MAX_VARIABLES
    env = {f"V{number:03}": "x" * (size - 12) for number in range(MAX_VARIABLES)}
    return [command("long", *SLEEP, env=env)]


def states_on(server):
    services = (server.ask("status") or {}).get("services", [])
    return {each["name"]: each["state"] for each in services}


@pytest.mark.parametrize(
    "at_limit", [many_services, long_lists, many_addresses, many_rules, large_tree, long_file]
)
def test_a_failure_a_push_and_a_failover(at_limit, timeouts):
    with three_servers(timeouts) as site:
        first = site.machines[0]
        build = site.directory / "build"
        build.mkdir()
        for server in site.machines:
            for number in range(MAX_PLACES):
                (server.disk / f"d/{number}").mkdir(parents=True)
        others = at_limit(first)
        live = f"{first.seen}/app"
        app = command("app", "sh", f"{live}/run", files=[live], on_failure="retry")
        first.declare(app, *others)

        def push(script, *options):
            (build / "run").write_text(script)
            return first.script("push", f"--file={live}={build}", *options)

        def await_running(server, services):
            def all_run():
                states = states_on(server)
                return all(states.get(each["name"]) == "running" for each in services)

            at_leisure(all_run, "the services run", SETTLE_SECONDS, pause=1)

        leader = site.leader()
        term = leader.status()["term"]
        failed = push("exit 1", "--no-revert")
        assert failed.returncode == 1, failed.stderr
        assert "stays in force" in failed.stderr
        await_running(leader, others)

        pushed = push("exec sleep infinity")
        assert pushed.returncode == 0, pushed.stderr
        await_running(leader, [app, *others])
        assert leader.status()["term"] == term
        assert "event=tenure_ended" not in leader.log_text

        with faults.power_loss(leader):
            successor = at_leisure(site.leader, "another server leads", SETTLE_SECONDS)
            await_running(successor, [app, *others])
            assert "event=tenure_ended" not in successor.log_text
