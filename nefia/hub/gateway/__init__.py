"""A hub with `gateway: true`: what its peers send is forwarded, masqueraded and admitted.

A packet has to pass every base chain at a hook, so a table of nefia's own can masquerade it, but
cannot accept it. Each firewall is therefore asked in its own way.

keeper       keeps all of it in force while a tunnel's link exists, and removes it afterwards
table        nefia's own table, which masquerades and counts what the firewalls let through
watch        waits for changes of the ruleset
firewalls    goes through the three below
iptables     admits the tunnel in FORWARD, where ufw and Docker drop
firewalld    admits the tunnel by a zone and a policy
chains       finds the other chains that drop, which only their owner should change
"""
