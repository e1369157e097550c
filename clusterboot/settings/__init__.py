"""Lowers or holds node settings during a run, and restores them however the run ends."""
