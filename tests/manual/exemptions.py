"""The examples that test_examples.py leaves to other tests."""

from tests.manual.pages import Block, commands, section

FILES = {
    "worker.py": "tests/manual/workers.py",
    "django_worker.py": "tests/end_to_end/test_django_worker.py",
    "async_worker.py": "tests/client/test_async_worker.py",
    "producer.py": "tests/client/test_async_worker.py",
    "async_producer.py": "tests/client/test_async_worker.py",
    "README.md": "tests/manual/test_programs.py",
    "docs/start/python.md": "tests/trials/programs/test_python.py",
    "docs/guides/django.md": "tests/trials/programs/test_django.py",
    "docs/start/compose.md": "tests/trials/compose/test_life.py",
    "docs/guides/compose.md": "tests/trials/compose/test_life.py",
    "docs/guides/data.md": "tests/trials/data/shop.py",
    "docs/guides/databases.md": "tests/trials/databases/steps.py",
    "docs/guides/fastapi.md": "tests/trials/databases/test_fastapi.py",
    "docs/guides/litestream.md": "tests/trials/data/litestream.py",
    "docs/guides/patroni.md": "tests/trials/databases/test_patroni.py",
    "docs/guides/restore-dump.md": "tests/trials/databases/test_dumps.py",
    "docs/start/fleet.md": "tests/trials/test_fleet.py",
    "docs/guides/worker-socket.md": "tests/trials/test_worker_socket.py",
    "docs/guides/scheduled-jobs.md": "tests/trials/test_scheduled_jobs.py",
    "docs/guides/database-primary.md": "tests/end_to_end/test_patroni.py",
    "beacon.py": "tests/end_to_end/test_reactor.py",
    "signature.py": "tests/services/reactor/test_reactor_actions.py",
    "counter.py": "tests/end_to_end/test_embedding.py",
    "upgrade.sh": "tests/trials/package_steps.py",
    "docs/operate/addresses.md": "tests/trials/scenarios/test_addresses.py",
    "docs/guides/files.md": "tests/manual/test_systemd_unit.py",
    "docs/start/virtual-ip.md": "tests/trials/test_first_cluster.py",
    "docs/start/first-hub.md": "tests/lab/first_hub.py",
    "docs/start/containers.md": "tests/trials/containers.py",
    "docs/start/from-wg-easy.md": "tests/trials/test_from_wg_easy.py",
    "docs/guides/portal.md": "tests/trials/test_shipped.py",
    "docs/guides/portal-openid.md": "tests/portal/test_openid_pages.py",
    "docs/operate/nightly-backup.md": "tests/trials/nightly_backup.py",
    "docs/operate/patching.md": "tests/trials/scenarios/test_patching.py",
    "docs/operate/alerts.md": "tests/alerts/proxy.py",
    "docs/operate/restore.md": "tests/trials/scenarios/test_backup.py",
    "docs/guides/systemd-units.md": "tests/manual/test_systemd_unit.py",
    "docs/guides/dns.md": "tests/end_to_end/test_hub_dns.py",
    "docs/guides/volumes.md": "tests/trials/scenarios/test_units.py",
}
"""The module that reads and runs each of these files, or all blocks of a page."""

SECTIONS = {
    ("docs/guides/services.md", "A unit"): "tests/manual/test_pages.py",
    ("docs/guides/services.md", "A database"): "tests/manual/test_pages.py",
    ("docs/guides/services.md", "A deployment"): "tests/trials/deployments/applications.py",
}
"""The module that runs the blocks under each of these headings of a page."""

DEVELOPER_COMMANDS = (
    "scripts/",
    ".ci/run",
    ".venv/bin/",
    ".nox/release/bin/",
    "python3 -m venv .nox/",
)
"""These run the tests, or take minutes. test_pages.py checks that their targets exist."""

SYSTEM_COMMANDS = (
    "apt-get install ./nefia_",
    "apt-get install mmdebstrap",
    "sha256sum --check --ignore-missing SHA256SUMS",
    "nefia setup",
    "nefia cluster join 10.99.0.1:9750 --start",
    "PIPX_BIN_DIR=",
    "UV_TOOL_BIN_DIR=",
    "pipx run ",
    "uv tool run ",
    "cp packaging/",
    'cp -rsf "$(dirname',
)
"""These need a package manager or systemd. The stages `first_hub`, `installer` and `install`
run them."""


def runnable(block: Block) -> list[tuple[str, str]]:
    """Return the block's commands that can run on a test machine, each with its output."""
    others = DEVELOPER_COMMANDS + SYSTEM_COMMANDS
    return [each for each in commands(block) if not each[0].startswith(others)]


def is_run_here(block: Block) -> bool:
    """Return whether test_examples.py has to run this block."""
    if block.kind == "text" or block.program in FILES or block.page in FILES:
        return False
    if any(page == block.page and block in section(page, heading) for page, heading in SECTIONS):
        return False
    return block.kind != "sh" or bool(block.program or runnable(block))
