"""Benchmarks of failover, throughput and scaling. docs/benchmarks.md has the results."""
