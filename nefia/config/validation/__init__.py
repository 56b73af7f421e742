"""Checks that the settings agree with each other and with this machine.

`checks` runs the checks in `cluster`, `services`, `wireguard`, `virtual_ips` and `reactor`, which
yield `findings`. `ownership` decides whether only root can change a file, and `programs` finds the
programs that the services run.
"""
