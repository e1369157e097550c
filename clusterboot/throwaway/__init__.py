"""Throwaway clusters, which run on free ports and leave nothing behind when the command exits."""
