"""The range of a voter's priority, by which `leader_preference` orders voters of equal ability.

It stands alone because the guard imports the configuration's schema, and needs nothing of Raft.
"""

MIN_PRIORITY = 1
DEFAULT_PRIORITY = 50
MAX_PRIORITY = 255
