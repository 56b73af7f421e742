from tests.cli.conftest import environment  # noqa: F401
