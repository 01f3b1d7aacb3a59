"""Stands in for `cloudify_agent.installer.script`: plugins that make hosts get the agent's install script by `ctx.agent`."""
from typing import Any, Dict, Optional, Tuple
from urllib.parse import quote

from cloudify import ctx
from cloudify.manager import get_rest_client

Config = Optional[Dict[str, Any]]


def _ask(config: Config) -> Dict[str, str]:
    path = '/agents/{0}/install-script'.format(quote(ctx.instance.id, safe=''))
    return get_rest_client().agents.api.post(path, data={'agent_config': config})


def init_script(cloudify_agent: Config = None, **_: Any) -> str:
    return _ask(cloudify_agent)['script']


def install_script_download_link(cloudify_agent: Config = None, **_: Any) -> Tuple[None, str]:
    """With the file to be removed afterwards, of which there is none."""
    return None, _ask(cloudify_agent)['link']
