"""Synchronizes connection tracking, so that connections survive a failover."""
