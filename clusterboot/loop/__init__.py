"""The parts of a run: poll the nodes, compare them with the topology, make changes, and wait for the result.

`clusterboot.bootstrap` combines these parts. All access to the nodes goes through the `wire/ask.Asker`
protocol. Terms used throughout (docs/architecture.md has the full list):

- look: one poll of all nodes. It produces a view, the state that a node reports, for each node that answers.
- away: a node is away if it does not answer right now and will probably return.
- goal: everything derived from one look, such as the missing steps and any reasons to refuse them.
- verdict: whether the cluster is Ready, and what is wrong with each node.
- lowered: a node is lowered while a run has temporarily changed its settings (`settings/boost`).
"""
