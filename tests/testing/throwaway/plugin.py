"""The options that make a nested pytest run load the plugin."""

from __future__ import annotations

from importlib.metadata import entry_points

# If clusterboot is installed, pytest finds the plugin automatically.
NAME = "clusterboot.pytest_plugin"
LOAD = () if any(plugin.value == NAME for plugin in entry_points(group="pytest11")) else ("-p", NAME)
