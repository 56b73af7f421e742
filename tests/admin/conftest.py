import pytest

from tests.admin.perfect_node import Node


@pytest.fixture
async def node() -> Node:
    return Node()
