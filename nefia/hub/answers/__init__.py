"""The leader watches whether its clients reach it, and whether they get answers.

This only warns. It moves nothing, because clients must not be able to cause a failover.

A *question* is a TCP SYN or a DNS query that comes out of the tunnel. An *answer* is a reply to
one that goes back in.

These modules read the kernel:

watches          runs a watch for each tunnel that is up, every few seconds
device_watch     gives one tunnel's peers to the detectors of silent devices
watch            gives one tunnel's readings to the detectors, and words their findings
reader           keeps the table in the kernel, and reads it
table            counts the questions and the answers
link_counter     reads how many packets have really passed the tunnel's link
causes           looks for a known cause of an outage

These modules decide. They do no I/O and are told the time, so they also run in a simulation:

silent_devices   notices that all devices have gone silent together
remote_devices   notices the same of the devices outside the site
silent_networks  notices that a network or a name server answers nobody
blocked_ports    recognizes the ports that did not answer while their network worked
outer_packets    notices that the tunnel's own UDP packets are lost
silence          decides when the lack of answers is an outage
destinations     lists the networks and name servers that are watched
devices          says whose question it was, and whether the access rules deny it
"""
