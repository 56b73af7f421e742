"""The fuzzer runs only before a release, so a command that it cannot build would show late."""

from random import Random

import msgspec
import pytest

from tests.fuzz.states import KINDS, Choices


@pytest.mark.parametrize("kind", KINDS)
def test_the_fuzzer_gives_each_field_a_value_of_its_type(kind):
    for seed in range(20):
        command = Choices(Random(seed).randbytes(100)).part(kind)
        assert msgspec.convert(msgspec.to_builtins(command), kind) == command
