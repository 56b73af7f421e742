"""The Reactor turns events into tasks, commands and alerts. It runs only on the leader.

A *beacon* is a program on a managed host that sends events. See docs/guides/reactor.md.

    service          the `Service` that joins these parts for one tenure
    listener         accepts the WebSocket connections of beacons
    auth             their TLS and tokens
    rate_limit       limits the rate of their events and frames
    events           parses events and formats the answers (pure)
    cluster_events   turns the cluster's history into events
    rules            matches an event against the rules, and builds its tasks (pure)
    outbox           runs the tasks of `exec` and `alert` from a replicated queue
    actions          runs one command, or sends one alert
    sender           the client behind `nefia event send`
"""
