"""Clusters for tests: throwaway clusters that leave nothing behind, and faults on purpose."""
