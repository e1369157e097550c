"""`compare`: finds the keys that differ between two servers or clusters."""
