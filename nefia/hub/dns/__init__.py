"""The hub's name server, which is dnsmasq (docs/guides/dns.md).

`dnsmasq` makes the program's files, with the names of `peers.dns_names`. `service` runs it beside a
tunnel, and `resolvers` gives each tunnel that service while the replicated state says so.
`settings` judges a change of that state, and `upstreams` finds out whether the servers answer.
"""
