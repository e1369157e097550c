"""Can the application use every node, and does it get the same from each? Pure."""
