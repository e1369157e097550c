"""Reads keys from RDB files, live servers and live clusters."""
