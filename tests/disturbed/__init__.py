"""Three hubs whose links and disks can be disturbed, and the probes that watch them.

`benchmarks.disturbances` and `tests.trials.disturbances` are built on this.
"""
