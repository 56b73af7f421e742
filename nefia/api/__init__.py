"""What an operator sees, as types: actions, their results, the status, warnings and events.

Every layer may import this package, and so may a command that only asks the daemon. The docstrings
of its classes and fields are the text of the reference.
"""
