"""The keys `requires` and `reload`, and a worker's default for `on_failure`."""

import pytest
from attrs import evolve

from nefia.base.errors import InvalidConfiguration
from nefia.config import load
from nefia.config.diff import differing
from nefia.node.settings import config_digests
from nefia.services.kinds import kind_of

PORTAL = "{name: portal, kind: portal, url: 'https://vpn.example.com'}"


def command(name, keys=""):
    return f"{{name: {name}, kind: command, run: [sleep, '1'], accept_local_data: [], {keys}}}"


@pytest.fixture
def loaded(tmp_path):
    def with_services(*services):
        path = tmp_path / "nefia.yaml"
        path.write_text("services:\n" + "".join(f"  - {each}\n" for each in services))
        path.chmod(0o600)
        return load(path, state_dir=str(tmp_path), environ={}, is_root=False)

    return with_services


def test_an_empty_list_is_not_the_default(loaded):
    config = loaded(command("a"), command("b", "requires: []"), command("c", "requires: [b, a]"))
    assert [each.requires for each in config.services] == [None, (), ("b", "a")]


@pytest.mark.parametrize(
    ("required", "remedy"),
    [
        ("[typo]", "write one of first"),
        ("[app]", "itself"),
        ("[last]", "list it before app"),
        ("[portal]", "starts last"),
        ("first", "list"),
    ],
)
def test_only_a_service_that_starts_earlier_can_be_required(loaded, required, remedy):
    with pytest.raises(InvalidConfiguration) as raised:
        loaded(PORTAL, command("first"), command("app", f"requires: {required}"), command("last"))
    [line] = [each for each in raised.value.message.splitlines() if "services[2].requires" in each]
    assert remedy in line


def test_another_list_restarts_nothing_and_is_drift(loaded):
    before = loaded(command("a"), command("b"))
    after = loaded(command("a"), command("b", "requires: []"))
    service = kind_of(before.services[1]).guarded(None)
    assert service.adopt(after.services[1])
    assert service.config.requires == ()
    assert differing(config_digests(before), config_digests(after)) == ["services[1].requires"]


def test_the_default_of_a_worker_differs_from_auto_only_for_this_release(loaded):
    """0.10.0 has `auto` for both, and the same keys but one."""
    default = loaded(command("app"), command("jobs", "finishes_jobs: true"))
    app, jobs = default.services
    auto = evolve(default, services=(app, evolve(jobs, on_failure="auto")))
    [only] = differing(config_digests(default), config_digests(auto))
    assert only.startswith("services[1].on_failure")
    older = {key: it for key, it in config_digests(auto).items() if key != only}
    assert differing(config_digests(default), older) == []


def test_the_default_of_any_other_service_is_no_drift_from_auto(loaded):
    default = config_digests(loaded(command("app")))
    assert config_digests(loaded(command("app", "on_failure: auto"))) == default
