"""The plans by which each kind of service is started, stopped and fenced.

`factory` declares each kind, and makes the plans of `command` and `hook` itself. The others are in
`virtual_ip`, `systemd` and `wireguard`, which keeps its rules in `wireguard_lease`. Virtual IPs and
tunnels have a `kernel_lease`.
"""
