"""The check of a push compares the files that it does not copy."""

import pytest

from nefia.config.push import uncopied
from tests.config.pushed_files import open_directory  # noqa: F401
from tests.node.push.machines import machines as machines
from tests.node.push.machines import three as three

pytestmark = pytest.mark.slow


async def test_a_file_that_differs_on_one_server_is_named(three, monkeypatch):
    def digests(plan, services, data, salt):
        is_edited = plan.directory == three.directory("n3")
        return {"/opt/same.py": salt.hex(), "/opt/my app.py": "new" if is_edited else "old"}

    monkeypatch.setattr(uncopied, "digests", digests)
    assert (await three.check("n2")).unequal_files == ["/opt/my app.py"]
