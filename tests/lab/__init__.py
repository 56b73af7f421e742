"""Real daemons and real devices, judged by what arrives at the devices. It needs root.

A scene is a `site.Site`, some `devices.Devices` behind a `links.Link`, and one of the `faults`.
"""
