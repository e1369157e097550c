"""What clusterboot does not know, it does not guess."""
