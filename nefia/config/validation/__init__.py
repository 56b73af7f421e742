"""Checks that the settings agree with each other and with this machine.

`checks` runs the checks in `cluster` and `services`, and those that `config.kinds` names in
`wireguard`, `virtual_ips` and `reactor`. They yield `findings`. `ownership` decides whether only
root can change a file, and `programs` finds the programs that the services run.
"""
