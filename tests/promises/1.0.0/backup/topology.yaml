# Generated from the running cluster at 127.0.0.1:14922.
# For all keys, run 'clusterboot schema'. For editor validation, see 'clusterboot schema --help'.
version: 1
nodes:
  - {host: 127.0.0.1, port: 14922, slots: 0-8191}
  - {host: 127.0.0.1, port: 18163, slots: 8192-16383}
# 'slots' is the current distribution. Without it, --rebalance spreads slots evenly.
# primaries: 2  # if set, --rebalance changes the number of primaries to match
