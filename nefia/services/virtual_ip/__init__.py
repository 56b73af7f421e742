"""The daemon's part of `kind: address`: it detects a second owner of a virtual IP.

`conflict_monitor` removes copies and answers other machines, whose frames `claims` receives. The
guard adds and removes the addresses, in `guard.kinds.virtual_ip`. `interfaces` checks beforehand
that each address has an interface.
"""
