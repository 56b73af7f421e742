"""What keeps a new hub's calls from granting access or ending sessions, each taken away."""

from tests.mutants.mistakes import Mutant

REPEATED_CALLS = "nefia/hub/link/repeated_calls.py"


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/hub/test_tunnel_changes.py::test_{test}",)
    return Mutant(29, f"roll call: {name}", file, old, new, tests, simulated=False)


ROLL_CALL_MUTANTS = (
    _mutant(
        "a router gets the address of a peer that is called again",
        REPEATED_CALLS,
        ".difference(*inner_peers(peers).values())",
        "",
        "a_peer_whose_address_another_would_get_is_not_removed",
    ),
    _mutant(
        "a working router is added before the peers inside its network",
        "nefia/hub/link/device.py",
        "partial(inner_first, keys, wanted)",
        "keys.copy",
        "no_router_is_added_before_a_peer_inside_its_network",
    ),
    _mutant(
        "a peer that has just answered is removed",
        REPEATED_CALLS,
        " and not _was_heard(peers[key])",
        "",
        "a_peer_that_was_heard_at_the_last_moment_is_not_removed",
    ),
    _mutant(
        "a keepalive adds a revoked key",
        "nefia/hub/service.py",
        "present.keys() & keys",
        "keys",
        "neither_a_keepalive_nor_a_call_undoes_wg_syncconf",
    ),
)
