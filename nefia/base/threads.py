"""Uses the disk in threads, so that a hung disk neither costs the lease nor blocks a stop."""

from collections.abc import Callable

import trio

from nefia.base.errors import Permission


async def in_thread[T](
    function: Callable[..., T], *arguments: object, limiter: trio.CapacityLimiter | None = None
) -> T:
    """Call `function`. Raises Permission in place of an OSError, which must not end the daemon."""
    try:
        return await trio.to_thread.run_sync(
            function, *arguments, abandon_on_cancel=True, limiter=limiter
        )
    except OSError as error:
        raise Permission(str(error)) from None
