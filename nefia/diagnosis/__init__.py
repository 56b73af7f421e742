"""Says what is wrong with a cluster, from what a daemon answers.

`why` explains one node's status, `verdict` adds what the other members see, and `brief` is the
verdict in a few lines. The command line, MCP, the status page and the portal all show these.
"""
