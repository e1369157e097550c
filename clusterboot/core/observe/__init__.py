"""What state is the cluster in? Polls the nodes, and changes nothing."""
