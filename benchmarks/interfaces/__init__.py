"""Time each feature through each interface, on a hub of the usual size and one ten times as large.

    python -m benchmarks.interfaces [--only queue,snapshot] [--repeats 5] [--cpu]

It needs root. Each hub is one real daemon with its tunnel, its portal and an MCP server, and the
two are asked in turn. The features fill the hubs one after the other (`features`). Commands are
timed as whole processes.

The last column is the longest time for which the large hub's daemon answered nobody meanwhile.
`--cpu` gives the CPU time of all processes instead of the wall time, for a machine that is busy.
"""
