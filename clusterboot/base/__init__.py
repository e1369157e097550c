"""Small values and functions that know nothing about a cluster."""
