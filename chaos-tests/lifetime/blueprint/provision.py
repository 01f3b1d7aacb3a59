"""Runs the provisioning tool from a Python operation, as a plugin runs Terraform."""

import os
import signal
import subprocess

from cloudify import ctx
from cloudify.state import ctx_parameters

script = ctx.download_resource("provision.sh")
inputs = {name: str(ctx_parameters[name]) for name in ("action", "owner", "instance", "password", "count")}
tool = None


def stop_tool(*_):
    if tool is None:
        raise SystemExit(1)
    tool.terminate()


signal.signal(signal.SIGTERM, stop_tool)
tool = subprocess.Popen(["bash", script], env={**os.environ, **inputs})
if tool.wait() != 0:
    raise RuntimeError(f"the provisioning tool exited with {tool.returncode}")
ctx.instance.runtime_properties["provisioned"] = True
