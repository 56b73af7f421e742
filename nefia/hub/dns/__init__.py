"""The hub's name server, which is dnsmasq (docs/guides/dns.md).

`dnsmasq` makes the program's files, with the names of `peers.dns_names`. `service` runs it beside a
tunnel, and `resolvers` gives each tunnel that service while the replicated state says so.
`settings` judges a change of that state.

The other modules find what keeps the devices from their answers: the `upstreams` with their
`upstream_watch`, the access rules (`closed_groups`), the machine's `firewall`, and another program
on the `port`. `memory` has what a leader has learned about those for its successors.
"""
