"""Hands on the link to the install script, as a plugin that runs it in a way of its own would."""
from cloudify import ctx

with ctx.agent.install_script_download_link(clean=False) as link:
    ctx.instance.runtime_properties['link'] = link
