"""The leader watches whether its clients' new connections and DNS queries get answers.

This only warns. It moves nothing, because clients must not be able to cause a failover.

watch          reads the table every few seconds, and makes the warnings
destinations   lists the networks and name servers that are watched
table          counts the questions and the answers in the kernel
link_counter   reads how many packets have really passed the tunnel's link
devices        says whose question it was, and whether the access rules deny it
silence        decides when the lack of answers is an outage
outer_packets  notices that the tunnel's own UDP packets are lost
causes         looks for a known cause of an outage
"""
