"""Prints the names of the variables that a command of `clusterboot run` gets, as one document."""

import json
import os

variables = {
    name: ""
    for name in sorted(os.environ)
    if name.startswith(("CLUSTERBOOT_", "REDIS_"))
    and not name.startswith(("CLUSTERBOOT_TEST", "CLUSTERBOOT_REQUIRE"))
}
print(json.dumps({"command": "run", "exit": 0, "variables": variables}))
