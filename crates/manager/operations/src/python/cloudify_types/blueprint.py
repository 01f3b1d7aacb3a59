"""Operations of `cloudify.nodes.Blueprint`."""

from typing import Any

from cloudify import ctx

from cloudify_types import _resources
from cloudify_types._manager import Manager, composition_operation, setting


@composition_operation
def upload(**inputs: Any) -> None:
    manager = Manager(setting("client", inputs))
    _resources.upload_blueprint(manager, setting("resource_config", inputs))
    plugins = inputs.get("plugins") or ctx.node.properties.get("plugins") or {}
    _resources.create_secrets_and_plugins(manager, setting("secrets", inputs), plugins)


@composition_operation
def delete(**inputs: Any) -> None:
    manager = Manager(setting("client", inputs))
    _resources.delete_blueprint(manager, setting("resource_config", inputs))
    _resources.delete_secrets_and_plugins(manager)
