"""The one list of what is wrong: faults, warnings and notices, which are all *conditions*.

A condition is declared once, as a class in `api.remarks`. A part of the daemon reports it by
yielding it from a function that it has given to `node.conditions.add_source`. Status, `why`, the
metrics and the portal show that list. Each member tells the leader its conditions that alert, and
the leader records their beginnings and ends in the history, which the alerts and the Reactor read.

    sources         this node's list
    finding         one condition as a member reports it (pure)
    reports         times this node's conditions, and exchanges them with the leader
    member_faults   the leader's own verdict on whether a member is unreachable or ineligible
    recorder        decides when a condition has begun or ended, and records that
    survey          what holds now, which the history shows only with a delay (pure)
    own_events      the conditions that have an event of their own, which earlier releases know
"""
