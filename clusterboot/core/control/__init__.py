"""How are steps sent, the cluster locked, and settings borrowed and reverted?"""
