"""Each reason for which `data accept` or a start is refused, on nodes that share one state.

`tests/node/test_node_data.py` has the same on whole nodes, with failovers in between.
"""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve

from nefia.api.remarks.causes import FailedCheck
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import NoLeader, NotMember, PeerUnreachable, Permission
from nefia.config.data_places import Place, layout_of, places_by_service
from nefia.net.call import UnknownCall
from nefia.raft.timing import first_of_next_epoch
from nefia.services.data.acceptance import Acceptance
from nefia.services.data.keeper import SWITCHOVER_SECONDS, DataKeeper
from nefia.services.data.other_copies import INSPECT, LOOK
from nefia.state.cluster.data import USES, all_records, uses_of, void_after_recovery
from nefia.state.cluster.placement import STOPPED
from nefia.state.commands import Remember
from tests.node.data_site import (
    FILES,
    NAMES,
    NEW_ROWS,
    ROWS,
    SHOP,
    UPLOADS,
    Directories,
    Directory,
    refusal,
)
from tests.state.dying import at_level

pytestmark = pytest.mark.simulated

OTHER = evolve(SHOP, name="other", data=("/srv/other",))
MOVED = evolve(SHOP, data=(NEW_ROWS,))


class Node:
    """What `Acceptance` and `DataKeeper` use of a node."""

    def __init__(self, name, site):
        self._site = site
        self._handlers = {}
        self.node_id = name
        self.leader_id = "n1"
        self.may_lead = True
        self.term = 1
        self.machine = site.driver.machine
        self.configuration = SimpleNamespace(ids=set(NAMES), voters=NAMES)
        self.replica = SimpleNamespace(until=self._until)
        self.calls = SimpleNamespace(serve=self._serve, ask=self._ask, knows=lambda *_: True)
        self.placement_requests = SimpleNamespace(
            commit_unless=site.commit_unless, forgive=AsyncMock()
        )
        self.history = SimpleNamespace(record=site.record)
        self.states = {}
        self.services = SimpleNamespace(
            status=self._status, end_saving=AsyncMock(), saving_obstacle=lambda *_: ""
        )
        self.member_health = SimpleNamespace(
            placement=SimpleNamespace(stopped=site.stopped),
            own=SimpleNamespace(services=()),
            report_of=site.nodes.get,
            notify=lambda: None,
            connected=lambda: set(site.nodes) - site.down,
        )
        self.failing = ()
        self.drift_monitor = SimpleNamespace(other_files_on=AsyncMock(return_value=[]))
        self.disk = Directories(site.share)
        self.keeper = DataKeeper(self, TrioNodeClock(), self.disk)
        self.acceptance = Acceptance(self, TrioNodeClock(), self.keeper)

    @property
    def leads(self):
        return self.node_id == self.leader_id

    def load(self, *services):
        self.keeper.configure(services)
        self.member_health.own.services = [each.name for each in services]

    async def accept(self, path, *, accepts_loss=False, services=(), is_marked=True, **options):
        token = f"{self.machine.applied_index}-{self.node_id}"
        place = Place(path, is_shared=path == UPLOADS)
        if is_marked:
            self.disk.at(path).tokens.add((place.is_shared, token))
        layout = layout_of(places_by_service(services))
        return await self.acceptance.accept(
            [place], token, layout, {}, accepts_loss=accepts_loss, **options
        )

    def _status(self):
        return [SimpleNamespace(name=name, state=state) for name, state in self.states.items()]

    def _serve(self, call, handler):
        self._handlers[call.number] = handler

    async def _ask(self, peer, call, request, seconds):
        if peer in self._site.down:
            raise PeerUnreachable("it is down")
        return await self._site.nodes[peer]._handlers[call.number](self.node_id, request)

    async def _until(self, condition, seconds):
        await trio.lowlevel.checkpoint()
        return condition()


class Site:
    """n1 leads."""

    def __init__(self):
        self.driver = at_level()
        self.lease = self.driver.machine.service_lease
        self.share = Directory()
        self.stopped = set()
        self.down = set()
        self.events = []
        self.nodes = {}
        self.nodes.update({name: Node(name, self) for name in NAMES})
        self.n1, self.n2, self.n3 = self.nodes.values()

    def load(self, *services):
        for each in self.nodes.values():
            each.load(*services)

    def stop(self, name):
        self.stopped.add(name)
        self.driver.wait(1000)
        self.driver.do(Remember(STOPPED, name, "yes"))

    def holders(self):
        return {path: each.holder for path, each in all_records(self.lease).items()}

    async def commit_unless(self, require, commands):
        require()
        for each in [*commands]:
            self.driver.do(each)

    async def record(self, event, node_id):
        self.events.append((node_id, str(event)))


@pytest.fixture
def site():
    return Site()


@pytest.fixture
async def pinned(site):
    """`shop` has written on n1, and n2 has a copy."""
    site.load(SHOP)
    await site.n1.accept(ROWS)
    assert await site.n1.keeper.examine("shop") == ""
    site.n1.disk.at(ROWS).content = site.n2.disk.at(ROWS).content = (1, 2)
    return site


async def test_a_node_that_cannot_record_anything_says_why(site):
    site.n2.may_lead = False
    assert "a witness runs no service" in await refusal(site.n2.accept(ROWS))
    assert "does not see the token" in await refusal(site.n1.accept(ROWS, is_marked=False))
    site.n1.leader_id = None
    with pytest.raises(NoLeader):
        await site.n1.accept(ROWS)
    assert site.holders() == {}


async def test_the_history_says_who_has_accepted_a_loss(site):
    await site.n1.accept(ROWS)
    await site.n2.accept(ROWS, accepts_loss=True)
    assert site.events == [
        ("n1", f"an operator has accepted the data in {ROWS}"),
        ("n2", f"an operator has accepted the data in {ROWS}, with --accept-loss"),
    ]


class TestTheFirstAccept:
    async def test_it_passes_over_no_files_on_another_node(self, site):
        site.n3.disk.at(ROWS).content = (1,)
        assert "n3 has other files" in await refusal(site.n1.accept(ROWS))
        assert "n3 has other files" in await refusal(site.n2.accept(ROWS))
        await site.n3.accept(ROWS)
        assert site.holders() == {ROWS: "n3"}

    async def test_the_leaders_own_files_need_not_be_the_newest(self, site):
        site.n1.disk.at(ROWS).content = (1,)
        site.n2.disk.at(ROWS).content = (2,)
        assert "n2 has other files" in await refusal(site.n1.accept(ROWS))

    async def test_it_shows_each_copy_and_goes_on_with_the_holder(self, site):
        site.n1.disk.at(ROWS).content = (60,)
        site.n2.disk.at(ROWS).content = (60, 7200)
        site.down.add("n3")
        said = await refusal(site.n2.accept(ROWS))
        _, own, first, third = said.splitlines()
        assert all(each in own for each in ("n2", "2KiB", "02:00:00"))
        assert all(each in first for each in ("n1", "1KiB", "00:01:00"))
        assert "n3 may have data" in third
        assert "--holder n2" in said
        assert "--accept-loss" not in said

        assert "this node is n1" in await refusal(site.n1.accept(ROWS, holder="n2"))
        await site.n2.accept(ROWS, holder="n2")
        assert site.holders() == {ROWS: "n2"}
        assert "--accept-loss" not in site.events[-1][1]

    async def test_the_holder_overrides_no_record_and_no_recovery(self, pinned):
        assert "--accept-loss" in await refusal(pinned.n3.accept(ROWS, holder="n3"))
        pinned.load(SHOP, OTHER)
        pinned.n1.term = first_of_next_epoch(1)
        assert "--accept-loss" in await refusal(pinned.n1.accept("/srv/other", holder="n1"))

    @pytest.mark.parametrize("path", [ROWS, UPLOADS])
    async def test_an_exact_copy_needs_no_flag(self, site, path):
        site.n1.disk.is_mounted = False
        site.n1.disk.at(path).content = site.n2.disk.at(path).content = (1, 2)
        site.n1.states = {"shop": "stopped", "files": "stopped", "vip": "running"}
        await site.n2.accept(path, services=[SHOP, FILES])
        assert [*site.holders()] == [path]

    @pytest.mark.parametrize("services", [[SHOP], []])
    async def test_no_copy_is_exact_while_its_service_may_write(self, site, services):
        site.n1.disk.at(ROWS).content = site.n2.disk.at(ROWS).content = (1, 2)
        site.n1.states = {"shop": "running"}
        assert "n1 has other files" in await refusal(site.n2.accept(ROWS, services=services))

    async def test_a_member_of_0_10_0_cannot_be_compared(self, site):
        async def unknown(peer, request):
            raise UnknownCall("n1")

        site.n1._handlers[INSPECT.number] = unknown
        site.n1.disk.at(ROWS).content = site.n2.disk.at(ROWS).content = (1, 2)
        assert "n1 has other files" in await refusal(site.n2.accept(ROWS))

    async def test_an_unreadable_directory_is_no_copy(self, site):
        async def refused(path):
            raise Permission("denied")

        site.n1.disk.at(ROWS).content = site.n2.disk.at(ROWS).content = (1, 2)
        site.n2.disk.extent = refused
        assert "n1 has other files" in await refusal(site.n2.accept(ROWS))

    async def test_an_absent_node_may_have_some(self, site):
        site.down.add("n3")
        assert f"n3 may have data in {ROWS}" in await refusal(site.n1.accept(ROWS))

    @pytest.mark.parametrize("content", [(), (1,)])
    async def test_it_waits_for_a_node_that_has_only_just_joined(self, site, content):
        look = site.n3._handlers[LOOK.number]
        has_log_at = trio.current_time() + 3

        async def look_once_it_has_the_log(peer, request):
            if trio.current_time() < has_log_at:
                raise NotMember(f"{peer} is not a member of this cluster")
            return await look(peer, request)

        site.n3._handlers[LOOK.number] = look_once_it_has_the_log
        site.n3.disk.at(ROWS).content = content
        if content:
            assert "n3 has other files" in await refusal(site.n1.accept(ROWS))
        else:
            await site.n1.accept(ROWS)
            assert site.holders() == {ROWS: "n1"}
        assert trio.current_time() - has_log_at < 0.5, "the operator waits no longer than needed"

    async def test_a_node_that_never_gets_the_log_is_not_believed(self, site):
        async def refuse(peer, request):
            raise NotMember(f"{peer} is not a member of this cluster")

        site.n3._handlers[LOOK.number] = refuse
        said = await refusal(site.n1.accept(ROWS))
        assert "n3 may have data" in said
        assert "not a member" not in said

    async def test_a_node_that_does_not_know_the_members_yet_pins_nothing(self, site):
        site.n1.disk.at(ROWS).content = (1,)
        site.n3.configuration.ids = set()
        await refusal(site.n3.accept(ROWS))
        assert site.holders() == {}

    async def test_a_witness_is_not_asked(self, site):
        site.down.add("n3")
        site.n3.may_lead = False
        await site.n2.accept(ROWS)
        assert site.holders() == {ROWS: "n2"}

    async def test_the_same_share_is_no_other_data(self, site):
        site.share.content = (1,)
        site.n3.disk.is_mounted = False
        site.n3.disk.at(UPLOADS).content = (2,)
        assert "n3 has other files" in await refusal(site.n2.accept(UPLOADS))
        site.n3.disk.is_mounted = True
        await site.n2.accept(UPLOADS)
        assert site.holders() == {UPLOADS: ""}

    async def test_after_a_recovery_a_declared_directory_may_have_had_a_record(self, site):
        site.load(SHOP)
        site.n1.term = first_of_next_epoch(1)
        assert "may have lost the record" in await refusal(site.n1.accept(ROWS))
        await site.n1.accept(NEW_ROWS)


class TestAShareIsProven:
    @pytest.mark.parametrize("options", [{}, {"holder": "n1"}, {"accepts_loss": True}])
    @pytest.mark.parametrize("down", [set(), {"n2", "n3"}])
    async def test_no_option_makes_a_local_directory_a_share(self, site, options, down):
        site.down = down
        site.n1.disk.is_mounted = False
        site.n1.disk.at(UPLOADS).content = (1,)
        said = await refusal(site.n1.accept(UPLOADS, volumes=[UPLOADS], **options))
        assert f"{UPLOADS} is no share" in said
        assert "cp -a" in said
        assert "--holder" not in said
        assert site.holders() == {}

    async def test_one_other_server_has_to_see_the_token(self, site):
        site.n2.disk.is_mounted = site.n3.disk.is_mounted = False
        assert "is no share" in await refusal(site.n1.accept(UPLOADS, holder="n1"))
        site.n3.disk.is_mounted = True
        await site.n1.accept(UPLOADS)
        assert site.holders() == {UPLOADS: ""}

    @pytest.mark.parametrize("options", [{"volumes": [UPLOADS]}, {"accepts_loss": True}])
    async def test_a_volume_or_an_emergency_needs_only_a_mount(self, site, options):
        site.n2.disk.is_mounted = site.n3.disk.is_mounted = False
        await site.n1.accept(UPLOADS, **options)
        assert site.holders() == {UPLOADS: ""}

    async def test_a_mount_will_do_while_the_other_servers_are_down(self, site):
        site.down = {"n2", "n3"}
        assert "--holder n1" in await refusal(site.n1.accept(UPLOADS))
        await site.n1.accept(UPLOADS, holder="n1")

    async def test_a_single_server_needs_no_proof(self, site):
        site.n2.may_lead = site.n3.may_lead = False
        site.n1.disk.is_mounted = False
        await site.n1.accept(UPLOADS)
        assert site.holders() == {UPLOADS: ""}


async def test_the_data_does_not_move_without_the_holders_configuration(pinned):
    pinned.stop("shop")
    pinned.n2.drift_monitor.other_files_on.return_value = ["/etc/shop/shop.conf"]
    said = await refusal(pinned.n2.accept(ROWS))
    assert "/etc/shop/shop.conf" in said
    assert "on n1" in said
    pinned.n2.drift_monitor.other_files_on.return_value = []
    await pinned.n2.accept(ROWS)
    assert pinned.holders() == {ROWS: "n2"}


async def test_all_data_has_one_holder(pinned):
    pinned.load(SHOP, OTHER, FILES)
    said = await refusal(pinned.n2.accept("/srv/other", accepts_loss=True))
    assert f"{ROWS} is on n1, and all data of a cluster has one holder" in said
    await pinned.n2.accept(UPLOADS)
    await pinned.n1.accept("/srv/other")
    assert pinned.holders() == {ROWS: "n1", "/srv/other": "n1", UPLOADS: ""}


async def test_a_recovery_voids_each_record(pinned):
    pinned.load(SHOP, OTHER)
    void_after_recovery(pinned.lease, pinned.driver.now_ms)
    assert "recovered or restored" in await pinned.n1.keeper.examine("shop")
    assert "recovered or restored" in await refusal(pinned.n1.accept(ROWS))
    await pinned.n2.accept("/srv/other")  # A void record binds no other data to its node.
    await pinned.n2.accept(ROWS, accepts_loss=True)
    assert await pinned.n2.keeper.examine("shop") == ""


async def test_an_empty_directory_does_not_replace_the_accepted_one(pinned):
    await pinned.n1.accept(ROWS)
    pinned.n1.disk.local[ROWS] = Directory()
    assert "is not the directory that was accepted" in await refusal(pinned.n1.accept(ROWS))


async def test_another_node_tells_a_holder_without_its_data_from_one_that_is_down(pinned):
    pinned.n1.failing = [FailedCheck("data", "shop")]
    assert f"{ROWS} on n1 is not the directory" in await pinned.n2.keeper.examine("shop")
    pinned.down.add("n1")
    assert "waits for n1" in await pinned.n2.keeper.examine("shop")


async def test_a_renamed_service_takes_its_directory_along(pinned):
    pinned.load(evolve(SHOP, name="store"))
    assert await pinned.n1.keeper.examine("store") == ""
    assert uses_of(pinned.lease) == {"store": {ROWS}}


class TestACopy:
    async def refused(self, site):
        said = await refusal(site.n2.accept(ROWS))
        assert site.holders() == {ROWS: "n1"}
        return said

    async def test_an_equal_one_takes_over(self, pinned):
        assert "nefia service stop shop" in await self.refused(pinned)
        pinned.stop("shop")
        pinned.n1.states = {"shop": "stopped"}
        await pinned.n2.accept(ROWS)
        assert pinned.holders() == {ROWS: "n2"}
        assert "waits for n2" in await pinned.n1.keeper.examine("shop")

    async def test_an_older_one_is_refused(self, pinned):
        pinned.stop("shop")
        pinned.n1.disk.at(ROWS).content += (3,)
        assert "differs from the directory on n1" in await self.refused(pinned)

    async def test_the_holder_must_answer(self, pinned):
        pinned.stop("shop")
        pinned.down.add("n1")
        assert "cannot be compared with n1: it is down" in await self.refused(pinned)

    async def test_the_holder_must_still_have_the_original(self, pinned):
        pinned.stop("shop")
        pinned.n1.disk.at(ROWS).tokens.clear()
        assert "it has lost the directory" in await self.refused(pinned)

    @pytest.mark.parametrize("name", ["shop", "removed"])
    async def test_no_writer_may_still_be_stopping(self, pinned, name):
        pinned.stop("shop")
        pinned.n1.states = {name: "stopping"}
        assert f"{name} is still stopping there" in await self.refused(pinned)

    async def test_other_services_may_run(self, pinned):
        pinned.load(SHOP, FILES)
        pinned.stop("shop")
        pinned.n1.states = {"files": "running", "vpn:dns": "running"}
        await pinned.n2.accept(ROWS)
        assert pinned.holders() == {ROWS: "n2"}

    async def test_the_holder_must_know_no_further_writer(self, pinned):
        pinned.stop("shop")
        pinned.n1.load(SHOP, evolve(SHOP, name="importer"))
        assert "the configurations differ" in await self.refused(pinned)

    @pytest.mark.parametrize("seconds", [0.0005, 0.5, 1.5])
    async def test_the_service_must_not_run_during_the_comparison(self, pinned, nursery, seconds):
        async def start_and_stop():
            await trio.sleep(seconds)
            pinned.stop("shop")

        pinned.stop("shop")
        nursery.start_soon(start_and_stop)
        assert "started or stopped meanwhile" in await self.refused(pinned)


class TestAnotherDirectory:
    async def test_it_must_be_a_copy(self, pinned):
        pinned.stop("shop")
        assert "other contents" in await refusal(pinned.n1.accept(NEW_ROWS, services=[MOVED]))
        pinned.n1.disk.at(NEW_ROWS).content = (1, 2)
        assert await pinned.n1.accept(NEW_ROWS, services=[MOVED]) == [ROWS]
        assert f"have left {ROWS}" in await refusal(pinned.n1.accept(ROWS))

    async def test_no_service_may_start_on_other_data_meanwhile(self, pinned, nursery):
        async def start_elsewhere():
            await trio.sleep(0.5)
            pinned.driver.do(Remember(USES, "shop", "[]"))

        pinned.stop("shop")
        pinned.n1.disk.at(NEW_ROWS).content = (1, 2)
        nursery.start_soon(start_elsewhere)
        said = await refusal(pinned.n1.accept(NEW_ROWS, services=[MOVED]))
        assert "has started on other data meanwhile" in said

    async def test_a_service_does_not_drop_its_key_unasked(self, pinned):
        keyless = evolve(SHOP, data=None)
        said = await refusal(pinned.n1.accept(UPLOADS, services=[keyless]))
        assert "declare that directory as before" in said
        pinned.load(keyless)
        assert ROWS in await pinned.n1.keeper.examine("shop")
        await pinned.n1.accept(UPLOADS, services=[keyless], accepts_loss=True)
        assert pinned.n1.keeper.obstacle("shop") == ""
        assert await pinned.n1.keeper.examine("shop") == ""

    @pytest.mark.parametrize("name", ["n1", "n2"])
    async def test_giving_it_up_loses_no_other_data(self, pinned, name):
        """The operator is on a standby, or on the holder while its disk is not mounted."""
        pinned.load(SHOP, OTHER)
        await pinned.n1.accept("/srv/other")
        assert await pinned.n1.keeper.examine("other") == ""
        before = all_records(pinned.lease)
        node = pinned.nodes[name]
        node.disk.local[ROWS] = Directory()
        edited = [SHOP, evolve(OTHER, data=None)]
        said = await refusal(node.accept(ROWS, services=edited, accepts_loss=True))
        assert f"would also give up the accepted data in {ROWS}" in said
        assert all_records(pinned.lease) == before


class TestAStart:
    @pytest.mark.parametrize("question", ["places_of", "has_mark"])
    async def test_a_disk_that_does_not_answer_refuses_it(self, pinned, monkeypatch, question):
        async def fail(*_):
            raise Permission("the disk hangs")

        monkeypatch.setattr(pinned.n1.disk, question, fail)
        assert "the disk hangs" in await pinned.n1.keeper.examine("shop")
        *_, check = pinned.n1.keeper.conditions([SHOP])
        assert "the disk hangs" in await check.ask()

    async def test_it_waits_until_its_directories_are_recorded(self, site):
        async def fail(*_):
            raise NoLeader("the leader is gone")

        site.load(SHOP)
        await site.n1.accept(ROWS)
        site.n1.placement_requests.commit_unless = fail
        assert "cannot be recorded: the leader is gone" in await site.n1.keeper.examine("shop")

    async def test_a_reload_during_the_look_voids_it(self, pinned, nursery):
        async def reload():
            await trio.sleep(0.0005)
            pinned.load(MOVED)

        nursery.start_soon(reload)
        assert await pinned.n1.keeper.examine("shop") == "the configuration has changed"


async def test_a_new_token_that_comes_during_a_look_is_no_loss(pinned):
    async def overtaken(place, token):
        del pinned.n1.disk.has_mark
        await pinned.n1.accept(ROWS, accepts_loss=True)
        return False

    assert await pinned.n1.keeper.examine("shop") == ""
    pinned.n1.disk.has_mark = overtaken
    assert await pinned.n1.keeper.why_lost("shop") == ""
    assert await pinned.n1.keeper.why_lost("shop") == ""


async def test_a_migration_is_followed_by_nothing_until_its_directory_answers(pinned):
    assert await pinned.n1.keeper.examine("shop") == ""
    pinned.n1.disk.hangs = True
    with trio.move_on_after(100) as waiting:
        await pinned.n1.keeper.why_lost("shop")
    assert waiting.cancelled_caught


async def test_a_service_is_ended_soon_after_its_data_was_given_up(pinned):
    assert await pinned.n1.keeper.examine("shop") == ""
    with trio.move_on_after(100) as waiting:
        await pinned.n1.keeper.until_moved("shop")
    assert waiting.cancelled_caught

    await pinned.n2.accept(ROWS, accepts_loss=True)
    assert await pinned.n1.keeper.why_lost("shop") == ""
    began = trio.current_time()
    assert await pinned.n1.keeper.until_moved("shop") == "its data is now on n2"
    assert trio.current_time() - began == pytest.approx(SWITCHOVER_SECONDS)
