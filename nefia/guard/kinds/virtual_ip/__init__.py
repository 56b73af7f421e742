"""The guard's part of `kind: address`: virtual IPs and their routes.

`service` has the plan. It chooses interfaces by `address_table`, keeps its `lease` in nftables,
sends `announcements`, and writes `records` of what it has added.
"""
