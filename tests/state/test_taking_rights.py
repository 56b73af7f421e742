"""Each of the hub's commands says whether it may come between a restore's check and its end."""

import pytest

from nefia.state.commands import Command
from nefia.state.machine import Machine


@pytest.mark.parametrize("kind", Machine()._handlers_of_hub(), ids=lambda kind: kind.__name__)
def test_a_command_of_the_hub_does_not_rely_on_the_default(kind):
    declaring = next(each for each in kind.__mro__ if "may_take_rights" in vars(each))
    assert declaring is not Command
