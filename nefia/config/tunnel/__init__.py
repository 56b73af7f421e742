"""Tunnel files in the format of wg-quick.

`wg_quick` parses them, `peer_names` names their peers, `references` finds the files and routes that
they touch, `template` writes a new one, and `client_file` writes that of a client.
`nat_source` finds a gateway whose connections end at a failover.
"""
