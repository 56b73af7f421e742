"""Real daemons and real devices, judged by what arrives at the clients.

A scene is a `site.Site` of `machines`, its clients, and one of the `faults`. An `observer` watches
every scene. contributing/testing.md describes the parts.
"""
