"""Small values and helpers that know nothing about a cluster."""
