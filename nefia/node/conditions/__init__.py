"""The one list of what is wrong: faults, warnings and notices, which are all *conditions*.

Suppose that the disk of node-2 is nearly full. This is the way from there to an alert:

1. A part of node-2's daemon yields `LowDisk(...)`, from a function that it has given to
   `node.conditions.add_source`. That is a `Remark`: a class in `api.remarks`, which declares the
   code, the fields, the fact and the step.
2. `sources` turns it into a `Coded`: the code, the message and plain data. Only this form is sent
   and stored, since the reader may run a version that lacks the class. Its node shows it at
   once.
3. `reports` notes that it is about node-2, times it, and tells the leader. It is now a
   `LocatedCondition`: a `Coded`, and what it is about.
4. Once it has lasted, the leader's `recorder` writes its beginning into the history. Until the
   history has its end too, it is an `OpenCondition`, which adds its place in the history.
5. The Reactor and `nefia.alerts` read the history, and tell somebody. A client gets the `Coded`
   with its node and its remedy as a `Condition`, and `diagnosis.verdict` judges by those.

A condition can be present and not yet open, or open and no longer present, so an alert compares the
two.

    sources         this node's list
    present         locates a condition that holds now, and cuts it to size (pure)
    reports         times this node's conditions, and exchanges them with the leader
    member_faults   the leader's own verdict on whether a member is unreachable or ineligible
    recorder        decides when a condition has begun or ended, and records that
    survey          what holds now, which the history shows only with a delay (pure)
    own_events      the conditions that have an event of their own, which earlier releases know
"""
