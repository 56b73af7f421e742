"""The check of a push compares the files that it does not copy."""

import pytest

from nefia.config.push import uncopied
from nefia.provisioning.push import older_checks
from nefia.provisioning.push.messages import REVIEW
from tests.config.pushed_files import open_directory  # noqa: F401
from tests.node.push.machines import machines as machines
from tests.node.push.machines import three as three

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("older", [(), ("n3",)], ids=["one release", "beside 0.11.0"])
async def test_a_file_that_differs_on_one_server_is_named(three, monkeypatch, older):
    """A server is asked once. One of 0.11.0 is asked three times, as it would ask itself."""

    async def ask(peer, call, *more):
        if call in (REVIEW, *older_checks.CALLS.values()):
            asked.append(peer)
        return await calls_ask(peer, call, *more)

    calls = three.up["n2"].node.calls
    asked = []
    calls_ask = calls.ask
    knows = calls.knows
    monkeypatch.setattr(
        calls,
        "knows",
        lambda peer, call: knows(peer, call) and not (peer in older and call is REVIEW),
    )
    monkeypatch.setattr(calls, "ask", ask)

    def digests(plan, services, data, salt):
        is_edited = plan.directory == three.directory("n3")
        return {"/opt/same.py": salt.hex(), "/opt/my app.py": "new" if is_edited else "old"}

    monkeypatch.setattr(uncopied, "digests", digests)
    assert (await three.check("n2")).unequal_files == ["/opt/my app.py"]
    assert sorted(asked) == ["n1", *["n3"] * (3 if older else 1)]
