"""Benchmarks of failover, throughput and scaling. docs/design/benchmarks.md has the results."""
