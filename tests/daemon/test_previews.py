"""With `--yes`, a push and a rollback print no content, since CI keeps what they print."""

import os

import pytest

from tests.daemon.deploying import deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.release,
]


async def test_only_a_dry_run_and_a_question_show_the_content():
    async with deployments() as site:
        member = site.members[0]
        site.edit(member, "web", "good hunter2")
        assert "hunter2" in (await site.config(member, "push", "--yes", "--dry-run")).output
        assert "hunter2" in (await site.config(member, "push")).output

        for command in ("push", "rollback"):
            done = await site.config(member, command, "--yes")
            assert done.exit_code == 0
            assert "web.sh: changed" in done.output
            assert "hunter2" not in done.output
