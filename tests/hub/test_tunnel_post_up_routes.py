"""A PostUp that adds a peer's route works, as it did when nefia added no route before it."""

import pytest
import trio

from nefia.base.errors import ServiceFailed
from tests.hub.fake_tunnel import inner as inner
from tests.hub.fake_tunnel import simulated, started
from tests.hub.hooked_link import link as link
from tests.hub.hooked_link import with_post_up

NETWORK = "192.168.7.0/24"


def with_branch(inner, link, errors):
    """`errors` has the error of PostUp, by whether the route exists."""

    def hook():
        if error := errors.get(NETWORK in link.routes):
            link.routes.discard(NETWORK)
            raise ServiceFailed(error)

    path = inner.config.config
    path.write_text(f"{path.read_text()}AllowedIPs = {NETWORK}\n")
    with_post_up(inner, hook)


@simulated
@pytest.mark.parametrize("said", ["RTNETLINK answers: File exists", "PostUp 1 of 1 failed"])
async def test_it_starts_even_if_the_hook_hides_its_output(inner, link, said):
    with_branch(inner, link, {True: said})
    assert (await started(inner, link)).is_up


@simulated
@pytest.mark.parametrize(
    ("first", "second"), [("the true cause", "no such route"), ("File exists", "the true cause")]
)
async def test_another_failure_is_not_hidden(inner, link, first, second):
    with_branch(inner, link, {True: first, False: second})
    with pytest.raises(ServiceFailed, match="the true cause"):
        await started(inner, link)


@simulated
async def test_a_hook_that_hangs_is_not_run_again(inner, link):
    with_branch(inner, link, {})
    runs = []

    async def hang():
        runs.append(await trio.sleep(inner.config.start_timeout))
        raise ServiceFailed("it was not ready")

    inner.finish = hang
    with pytest.raises(ServiceFailed, match="not ready"):
        await started(inner, link)
    assert len(runs) == 1
