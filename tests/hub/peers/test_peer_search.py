"""The indexed search of peers, against a plain one that looks at each."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from nefia.api.hub.tunnels import TunnelList
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_search import HubState, PeerSearch
from nefia.hub.search import Search
from nefia.state.records import PeerState

pytestmark = pytest.mark.slow

WORDS = st.text("aSß", max_size=3)
"""Few letters, so that searches hit. The last one gets longer when its case is folded."""
PEERS = st.lists(st.tuples(WORDS, WORDS, WORDS, st.sampled_from(PeerState), st.booleans()))
REQUESTS = st.builds(
    TunnelList,
    search=WORDS | st.just("key1"),
    owner=st.just("") | WORDS,
    group=st.just("") | WORDS,
    connected=st.booleans(),
    connected_first=st.booleans(),
    limit=st.integers(1, 3),
)


def all_pages(search, request, hub):
    page, cursor = search.page(request, hub)
    assert len(page) == request.limit or cursor is None
    return [*page, *(all_pages(search, replace(request, cursor=cursor), hub) if cursor else ())]


@pytest.mark.release
@settings(max_examples=300)
@given(PEERS, REQUESTS)
def test_the_pages_hold_each_peer_that_passes_once_and_in_order(drawn, request):
    peers = [
        KnownPeer(f"a{name}", f"key{at}", (), state=state, owner=owner, group=group)
        for at, (name, owner, group, state, _) in enumerate(drawn)
    ]
    peers.sort(key=lambda peer: peer.cursor)
    connected = {f"key{at}" for at, each in enumerate(drawn) if each[-1]} | {"a stranger's"}
    expected = [peer for peer in peers if peer.passes(request, Search.of(request.search), 0)]
    if request.connected:
        expected = [peer for peer in expected if peer.public_key in connected]
    if request.connected_first:
        expected.sort(key=lambda peer: peer.public_key not in connected)
    assert all_pages(PeerSearch(peers), request, HubState(0, connected)) == expected


def test_a_search_checks_only_the_peers_that_it_hits():
    peers = [KnownPeer(f"peer-{at:04}", f"key{at}", ()) for at in range(1000)]
    checked = []
    hub = HubState(0, {"key7", "key500"}, checked.append)
    request = TunnelList(search="-0500", connected_first=True)
    assert PeerSearch(peers).page(request, hub) == ((peers[500],), None)
    assert set(checked) == {"key500"}
