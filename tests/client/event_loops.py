"""Runs one test under Trio and under asyncio."""

from functools import wraps
from inspect import Parameter, signature

import anyio
import pytest

from tests.waiting import until

LIBRARIES = ["trio", "asyncio"]


def in_both_loops(test):
    @wraps(test)
    def run(library, **fixtures):
        async def bounded():
            with anyio.fail_after(120):
                await test(**fixtures)

        anyio.run(bounded, backend=library)

    library = Parameter("library", Parameter.POSITIONAL_OR_KEYWORD)
    run.__signature__ = signature(test).replace(
        parameters=[library, *signature(test).parameters.values()]
    )
    del run.__wrapped__
    return pytest.mark.parametrize("library", LIBRARIES)(run)


async def soon(condition, what):
    return await anyio.to_thread.run_sync(until, condition, what)


async def at_once(*calls):
    """Return the result or the exception of each coroutine."""
    outcomes = [None] * len(calls)

    async def run(position):
        try:
            outcomes[position] = await calls[position]
        except Exception as error:
            outcomes[position] = error

    async with anyio.create_task_group() as group:
        for position in range(len(calls)):
            group.start_soon(run, position)
    return outcomes
