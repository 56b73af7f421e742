"""Access rules: what the peers of a tunnel may reach, enforced at the hub by nftables.

All of it starts from the flat rules of `state.records.access_policy`, and from `targets`.

restriction   says which group's rules apply to each source address
member_ports  finds the ports that only a rule which names them opens
layout        translates both into chains and sets, with `group_chains` and `expressions`
tables        puts a layout into the kernel, twice, and commits only what has changed
large_tables  has the sets and the socket that such tables need
enforcer      keeps the tables in force from before a tunnel's link exists until it is gone

verdict       says what the rules do to one connection, without asking the kernel
terrain       says all that a rule opens, as `blocks` of addresses and ports
questions     finds the rules that lead to a target, and what a change gains and loses
outcome       says what a change of the policy or of a device's group makes whom gain and lose
guarded       finds the addresses within a gain from which the policy keeps somebody
wording       puts those blocks into words
edits         changes a policy as it is written, and `events` tells the history
exceptions    makes an exception that a command adds hold for its whole group
safeguards    refuses a change that breaks an expectation, or that the portal may not make
advice        warns of likely mistakes, and `ip_versions` of a server that is closed for only one

closed_gateway   warns of a gateway whose rules open nothing behind it
named_networks   finds the networks that may open connections to the devices
published_names  keeps the names in the hub's DNS in step with the policy
"""
