"""Mistakes that end a connection at a failover, or give it or a port to the wrong client."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

CONNECTIONS = "nefia/hub/connections/"
ON_DAEMONS = "tests/end_to_end/test_open_connections.py::test_"
PURE = "tests/hub/connections/test_connection_copies.py::test_"


def _mutant(mistake: int, name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(mistake, f"connections: {name}", file, old, new, (test,), simulated=False)


CONNECTION_MUTANTS = (
    _mutant(
        23,
        "a node without the tunnel resets them",
        f"{CONNECTIONS}table.py",
        "if rules.silent is not None:",
        "if False:",
        f"{ON_DAEMONS}no_node_resets_a_connection_while_it_has_the_address_but_no_tunnel[True]",
    ),
    _mutant(
        23,
        "their packets follow the default route while the link is missing",
        f"{CONNECTIONS}table.py",
        "yield passes_none + matches.has_label(GATEWAY_LABEL) + nft.drop()",
        "yield passes_none",
        f"{ON_DAEMONS}no_node_resets_a_connection_while_it_has_the_address_but_no_tunnel[False]",
    ),
    _mutant(
        29,
        "a copy outlasts its device",
        f"{CONNECTIONS}succession.py",
        "await self._delete(strangers)",
        "pass",
        f"{ON_DAEMONS}a_copy_goes_with_its_device",
    ),
    _mutant(
        23,
        "a client keeps a source port of the hub",
        "nefia/hub/gateway/table.py",
        "sorted(translation.hub_ports)",
        "()",
        f"{ON_DAEMONS}no_client_gets_a_port_of_the_hub[None]",
    ),
    _mutant(
        23,
        "one device may take all copies",
        f"{CONNECTIONS}ledger.py",
        " and self._copied_by[device] < self.caps.device",
        "",
        f"{PURE}the_copies_stay_within_the_caps_and_waste_no_room",
    ),
    _mutant(
        23,
        "a late batch undoes a newer one",
        f"{CONNECTIONS}copy.py",
        " or batch.number <= self._number",
        "",
        f"{PURE}a_new_stream_keeps_the_old_copy_until_it_is_complete",
    ),
)
