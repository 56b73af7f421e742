"""Mistakes in asking the provider again, which keep a leaver in, lock staff out or leak a token."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

ROUNDS = "nefia/hub/actions/rechecks.py"
VERDICT = "nefia/hub/people/verdict.py"
TOKENS = "nefia/hub/people/tokens.py"
PROVIDER = "nefia/hub/actions/provider.py"
LEASES = "nefia/hub/people/leases.py"
LIFETIMES = "nefia/hub/actions/lifetimes.py"
MOVES = "nefia/state/tunnels/moves.py"
CLIENT = "nefia/portal/openid.py"
CASES = "tests/hub/actions/test_rechecks.py"
LEASE_CASES = "tests/hub/actions/test_leases.py"
LOSS_CASES = "tests/hub/actions/test_losses.py"
MOVE_CASES = "tests/hub/actions/test_moves.py"
ANSWERS = "tests/portal/test_refresh.py"
PROPERTY = (
    "tests/hub/actions/test_entitlement.py::test_access_follows_a_provider_that_is_asked_again"
)


def _mutant(name: str, file: str, old: str, new: str, test: str = CASES) -> Mutant:
    return Mutant(22, f"recheck: {name}", file, old, new, (test,), simulated=False)


RECHECK_MUTANTS = (
    _mutant(
        "nobody is suspended",
        ROUNDS,
        "await self._provider.apply_loss(who, loss)",
        "pass",
        PROPERTY,
    ),
    _mutant(
        "an outage suspends",
        ROUNDS,
        "round_.failed[who] = answer.cause",
        "await self._provider.refuse(who)",
        PROPERTY,
    ),
    _mutant(
        "many have no grace", VERDICT, " or self._are_many(self.losses)) and", ") and", PROPERTY
    ),
    _mutant("a lost token has no grace", ROUNDS, "spent=token.rotates", "spent=False", PROPERTY),
    _mutant("a grace never ends", VERDICT, " and grace_left_ms > 0", ""),
    _mutant("each refusal restarts the grace", ROUNDS, "token.refused_ms or ", ""),
    _mutant("the next token is dropped", ROUNDS, "answer.refresh_token or token", "token"),
    _mutant("a timeout loses no token", ROUNDS, 'answer.outcome != "lost"', "True"),
    _mutant("nobody is asked twice", ROUNDS, " or round_.asks_twice()", ""),
    _mutant("leavers add up", ROUNDS, "elif not is_kept_out:", "else:"),
    _mutant(
        "a refusal outlasts a sign-in",
        ROUNDS,
        "round:\n            round_.forget(who)",
        "round:\n            pass",
    ),
    _mutant("an answer outlasts a sign-in", ROUNDS, "round_.waiting[0] == who", "False"),
    _mutant("an answer counts twice", ROUNDS, "request.answer.number == self._questions", "True"),
    _mutant("a sign-in ends the checks", ROUNDS, "else tokens.get(who)", "else None"),
    _mutant("another issuer gets tokens", ROUNDS, "request.issuer != openid.issuer", "False"),
    _mutant("admin.sock gets tokens", "nefia/api/rechecks.py", "portal = True", "portal = False"),
    _mutant("another client gets tokens", TOKENS, "self._client_id, ", ""),
    _mutant("a new issuer gets tokens", TOKENS, "self._issuer, ", ""),
    _mutant("one refusal suffices", ROUNDS, "_in_order(self.losers) + ", ""),
    _mutant("a restore spends tokens", "nefia/state/records/secrets.py", "_PRESENT", "_SAVED"),
    _mutant("any error refuses", CLIENT, "error.code in TOKEN_REFUSALS", "error.code", ANSWERS),
    _mutant("no lease starts", ROUNDS, "await self._leases.start(unchecked)", "pass", LEASE_CASES),
    _mutant("no lease ends", ROUNDS, "self._leases.has_run_out(who, openid)", "False", LEASE_CASES),
    _mutant("a lease ends early", LEASES, " and ends_ms <= self._hubs.now()", "", LEASE_CASES),
    _mutant("an outage ends a lease", ROUNDS, "tally.can_people_sign_in", "True", LEASE_CASES),
    _mutant("an outage starts a lease", ROUNDS, "tally.are_failures_personal", "True", LEASE_CASES),
    _mutant(
        "a rollback finds no token", ROUNDS, "self._leases.wait_for_tokens()", "0", LEASE_CASES
    ),
    _mutant("a sign-in renews no lease", ROUNDS, "await self._leases.renew(who)", "", LEASE_CASES),
    _mutant(
        "devices stay endless", ROUNDS, "await start_lifetimes(self._gate, openid)", "", LEASE_CASES
    ),
    _mutant(
        "a branch expires",
        LIFETIMES,
        "not visit.lock_of(visit.directory.of_record(each))",
        "True",
        LEASE_CASES,
    ),
    _mutant(
        "other claims are no loss",
        PROVIDER,
        'Loss("not_admitted", _shown(answer.claims), answer)',
        "None",
        LOSS_CASES,
    ),
    _mutant("a lesser group is no loss", PROVIDER, "{*others} <= {*rules}", "True", LOSS_CASES),
    _mutant(
        "a held loss keeps the role",
        ROUNDS,
        "await self._provider.apply_to_sign_ins(who, loss)\n            round_",
        "round_",
        LOSS_CASES,
    ),
    _mutant("a sign-in ends a grace", ROUNDS, "loss.risk == held.loss.risk", "False", LOSS_CASES),
    _mutant("a sign-in extends a grace", ROUNDS, ", refused_ms=old.refused_ms", "", LOSS_CASES),
    _mutant("a move lifts a suspension", MOVES, "old.is_suspended or there", "there", MOVE_CASES),
    _mutant(
        "a rollback undoes a move", MOVES, "is_suspended=True, has_moved", "has_moved", MOVE_CASES
    ),
    _mutant("another's claims count", CLIENT, 'claims["sub"] != subject', "False", ANSWERS),
)
