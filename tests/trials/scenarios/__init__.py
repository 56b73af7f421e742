"""Scenarios for `python -m tests.trials.machines`.

Each module lists its functions in `SCENARIOS`. Each function gets a `hub.Hub` of its own, without
machines. The machines that it adds have this checkout installed.
"""
