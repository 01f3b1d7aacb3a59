"""The plugins that a Component or a Blueprint node brings. The runtime property `plugins` lists the uploaded IDs."""

import shutil
import tempfile
import urllib.request
import zipfile

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types._manager import Json, Manager, delete_unless_used

FILE_NAMES = {"wagon_path": "plugin.wgn", "plugin_yaml_path": "plugin.yaml", "icon_png_path": "icon.png"}


def upload(manager: Manager, inputs: Json) -> None:
    """Uploads the declared plugins, except versions that exist."""
    plugins = inputs.get("plugins") or ctx.node.properties.get("plugins") or {}
    for name, files in plugins.items() if isinstance(plugins, dict) else ():
        if not (files.get("wagon_path") and files.get("plugin_yaml_path")):
            raise NonRecoverableError(f"plugin {name} needs wagon_path and plugin_yaml_path")
        _upload_one(manager, files)


def _upload_one(manager: Manager, files: Json) -> None:
    with tempfile.NamedTemporaryFile(suffix=".zip") as packed:
        with zipfile.ZipFile(packed.name, "w") as archive:
            for key in filter(files.get, FILE_NAMES):
                source = urllib.request.urlopen(files[key]) if "://" in files[key] else open(files[key], "rb")
                with source, archive.open(FILE_NAMES[key], "w") as target:
                    shutil.copyfileobj(source, target)
        try:
            uploaded = manager.client.plugins.upload(packed.name)
        except CloudifyClientError as error:
            if error.status_code != 409:
                raise
            return
    ctx.instance.runtime_properties["plugins"] = [*ctx.instance.runtime_properties.get("plugins", []), uploaded.id]


def delete(manager: Manager) -> None:
    for plugin in ctx.instance.runtime_properties.get("plugins", []):
        delete_unless_used("plugin", manager.client.plugins.delete, plugin)
    ctx.instance.runtime_properties.pop("plugins", None)
