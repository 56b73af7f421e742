"""How the stop budget is divided. It is the time after the lease in which the services must end.

The guard's `state_machine` enforces these shares, and the daemon plans with them.
"""

FENCE_AT = 0.5
"""The fraction of the stop budget in which services may stop gracefully."""
FENCE_TAKES = 0.25
"""The fraction of the stop budget that the guard gets for fencing. In the remainder, the death of a
frozen guard has to take effect."""
KEPT_BUDGET = 0.2
"""The stop budget of kept services, in seconds. It is the least that any process may have."""
SAVING_SECONDS = 30.0
"""The most that a service may take to save after its tenure, if no other node may start it."""
SAVING_KILL_SECONDS = 1.0
"""The time that the guard then has to kill it, before the guard is killed itself."""


def extension_of(stop_budget: float) -> float:
    """Return for how long after the lease a service is kept. It has the rest of the budget."""
    return max(0.0, round(stop_budget - KEPT_BUDGET, 6))
