"""Checks that this environment can dispatch operations, and prints its Python version and package directory as JSON."""

import importlib.util
import json
import sys
import sysconfig

# The script fails here if the environment lacks Cloudify's library.
import cloudify.dispatch  # noqa: F401

description = {
    "version": sys.version_info[:2],
    "packages": sysconfig.get_path("purelib"),
    "has_pip": importlib.util.find_spec("pip") is not None,
}
print(json.dumps(description))
