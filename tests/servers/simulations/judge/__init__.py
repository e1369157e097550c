"""Judges `status --check` by what a client finds, in a random cluster with a random event.

`python -m tests.servers.simulations.judge 0-199` plays these seeds, and counts the verdicts.

    cluster   the shape of a cluster, and its servers
    client    writes to every shard, and knows what was acknowledged
    story     one seed: runs the check between two findings of the client
    events    what happens to the cluster
    table     what the check must say, and the exceptions, which docs/monitor.md describes
    play      draws and plays a seed
"""
