"""What does the cluster lack compared with its topology, and is it safe to change? Pure."""
