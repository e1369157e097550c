"""Changes node settings temporarily during a run, and restores them however the run ends."""
