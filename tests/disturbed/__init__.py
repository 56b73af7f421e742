"""Three hubs whose links and disks can be disturbed, and the probes that watch them.

`benchmarks.disturbances` and `tests/trials/test_disturbances.py` are built on this.
"""
