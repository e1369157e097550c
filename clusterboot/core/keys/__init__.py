"""Which keys does a node have, and are they equal to those of another node?"""
