"""Checks both halves of the rule: services move when another node would do better, and only then.

The daemon simulator's cluster meets up to three faults at a time, and rests in between. It is
judged by results alone: where the services run, and whether writes are acknowledged.

    bounds    how long a result may take, and how often the lead may move
    faults    the lasting and recurring faults
    draws     how faults and their times are drawn
    world     the cluster that suffers them
    truth     which nodes could work, given the faults and the logs
    oracle    compares the results with the truth and the bounds
    schedule  the course of one seed
"""
