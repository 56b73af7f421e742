"""Replicates connection tracking, so that connections through a gateway survive a failover.

`sync` decides what to do on the leader and on the standbys, and `conntrackd` configures and
controls that daemon.
"""
