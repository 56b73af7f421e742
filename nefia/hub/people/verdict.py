"""Decides what follows from one round, in which the provider was asked about everybody."""

from attrs import frozen

MANY = 10
"""So many like answers in one round are suspect, however many people keep their access."""


@frozen
class Tally:
    """The people of one round, by the provider's last answer about each."""

    vouched: int
    """They lose nothing."""
    losses: int = 0
    """They are refused, or their claims admit nobody or give a group that reaches less."""
    failures: int = 0
    """There is no usable answer about them."""
    is_provider_down: bool = False
    """It does not even serve its configuration. Nothing else shows that if nobody has a token."""

    def holds_loss(self, *, may_be_spent: bool, grace_left_ms: float) -> bool:
        """Tell whether a loss waits for the end of its grace.

        A provider refuses a blocked person in the same words as a token that it has replaced. Some
        refuse everybody while their directory is down, and one changed setting changes the claims
        of all. Such a doubt delays a loss, but does not prevent it.
        """
        return (may_be_spent or self._are_many(self.losses)) and grace_left_ms > 0

    @property
    def are_failures_personal(self) -> bool:
        """The provider works for most people, so no outage explains the failures."""
        return self.vouched > 0 and not self._are_many(self.failures)

    @property
    def can_people_sign_in(self) -> bool:
        if self.vouched:
            return True
        return not (self.is_provider_down or self.failures or self._are_many(self.losses))

    def _are_many(self, people: int) -> bool:
        """In a small company, two people are many unless more people than that lose nothing."""
        if people >= MANY:
            return True
        return people >= 2 and people >= self.vouched
