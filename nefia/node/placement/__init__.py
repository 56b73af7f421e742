"""Moves the leadership to a node that can run the services (docs/design/leadership.md).

The leader gathers what it knows into a `Picture`, asks `rule.decide` about it, and carries out the
answer. Begin reading with `picture` and `rule`.

What is known:
    member_health        each member's checks, from which its eligibility follows
    records              the strikes that the cluster remembers against each member
    results              what the leader achieves: commits, and services that run steadily
    reach                the survey, in which each member tests whether it could commit
    findings             what the surveys of all members have found
    survey_messages      what the members send each other for it
    lease_trial          each member's test of whether it could keep a lease
    round_trips          the delay of the links, for those two tests
    detours              the voters that only another voter reaches

The decision:
    failures             whether the leader fails, and which voters do better meanwhile
    evidence             draws the `picture` from all of the above
    rule                 stay, switch over or resign

The action:
    leader_placement     asks the rule again and again, and acts on the answer
    leadership_transfer  performs a switchover
    requests             performs an operator's switchover, drain or stop
"""
