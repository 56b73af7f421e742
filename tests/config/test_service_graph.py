"""Which services need which, and which restart together."""

from pathlib import PurePath

from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.service_graph import graph_of


def command(name, **keys):
    return CommandConfig(name=name, run=("serve",), **keys)


MOUNT = HookConfig(name="mount", on_promote=("mount",))
DATABASE = command("db", data=("/var/lib/shop",))
SHOP = command("shop", data=("/var/lib/shop/uploads",), files=("/opt/shop",))
JOBS = command("jobs", directory="/opt/shop", finishes_jobs=True)
DNS = command("dns")
GRAPH = graph_of([MOUNT, DATABASE, SHOP, JOBS, DNS])


def test_all_later_services_need_a_hook():
    assert GRAPH.needing(["mount"]) == {"db", "shop", "jobs", "dns"}


def test_a_service_needs_another_through_a_third():
    assert not GRAPH.needs("jobs", "db")
    assert GRAPH.needing(["db"]) == {"shop", "jobs"}


def test_no_service_needs_a_later_one():
    assert GRAPH.needing(["jobs"]) == set()


def test_a_oneshot_unit_is_needed_like_a_hook():
    assert GRAPH.needing(["jobs"], oneshots=["jobs"]) == {"dns"}


def test_only_shared_data_restarts_a_service_with_another():
    assert GRAPH.restarting_with(["db"]) == {"shop"}
    assert GRAPH.restarting_with(["mount", "shop"]) == set()


def test_no_service_restarts_with_a_worker():
    graph = graph_of([evolve(DATABASE, finishes_jobs=True), SHOP])
    assert graph.restarting_with(["db"]) == set()


def test_a_change_of_requires_alone_gives_another_graph():
    assert graph_of([DATABASE, SHOP]).needing(["db"]) == {"shop"}
    graph = graph_of([DATABASE, evolve(SHOP, requires=())])
    assert graph.needing(["db"]) == set()
    assert graph.restarting_with(["db"]) == set()


def test_the_users_of_a_file_are_those_that_work_in_its_tree():
    assert GRAPH.using(["/opt/shop/app.py"]) == {"shop", "jobs"}
    assert GRAPH.using(["/opt/shop2"]) == set()


def test_the_relations_are_worked_out_once():
    assert graph_of([DATABASE, SHOP]) is graph_of((DATABASE, SHOP))


paths = st.lists(st.sampled_from(["a", "ab", "b", "."]), min_size=1, max_size=3).map(
    lambda names: "/srv/" + "/".join(names)
)


@given(st.lists(st.lists(paths, max_size=3), min_size=2, max_size=5))
def test_the_index_finds_what_a_comparison_of_all_pairs_finds(listed):
    services = [command(f"s{number}", files=tuple(it)) for number, it in enumerate(listed)]
    graph = graph_of(services)
    for position, later in enumerate(services):
        for earlier in services[:position]:
            shares = any(
                PurePath(one).is_relative_to(other) or PurePath(other).is_relative_to(one)
                for one in later.files
                for other in earlier.files
            )
            assert graph.needs(later.name, earlier.name) == shares
