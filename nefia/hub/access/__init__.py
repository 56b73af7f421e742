"""Access rules: what the peers of a tunnel may reach, enforced at the hub by nftables.

restriction  says which group's rules apply to each source address
member_ports finds the ports that only a rule which names them opens
layout       translates both into chains and sets
verdict      says what the rules do to a connection, without asking the kernel
tables       puts a layout into the kernel, twice, and commits only what has changed
enforcer     keeps the tables in force from before a tunnel's link exists until it is gone
rule_admin   performs the admin API's requests about the rules
"""
