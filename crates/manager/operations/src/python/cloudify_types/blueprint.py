"""Operations of `cloudify.nodes.Blueprint`."""

from typing import Any

from cloudify import ctx

from cloudify_types import _blueprints, _plugins, _secrets
from cloudify_types._manager import Manager, composition_operation, setting


@composition_operation
def upload(**inputs: Any) -> None:
    manager = Manager(setting("client", inputs))
    with _blueprints.Blueprint(manager, setting("resource_config", inputs), has_fixed_id=True) as blueprint:
        blueprint.upload()
    _secrets.store(manager, setting("secrets", inputs))
    _plugins.upload(manager, inputs)


@composition_operation
def delete(**inputs: Any) -> None:
    manager = Manager(setting("client", inputs))
    if "blueprint" in ctx.instance.runtime_properties:
        _secrets.adopt_migrated(manager, setting("secrets", inputs))
    _blueprints.delete(manager, setting("resource_config", inputs), has_fixed_id=True)
    _plugins.delete(manager)
    _secrets.delete(manager)
