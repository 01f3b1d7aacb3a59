"""Prints the interpreter's major version, minor version and architecture as a JSON array."""

import json
import platform
import sys

# Python 2 rejects the `*` as a syntax error, so it is never selected for a plugin.
print(json.dumps([*sys.version_info[:2], platform.machine()]))
