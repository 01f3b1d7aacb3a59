"""The blueprint, secrets and plugins that a Component or a Blueprint node brings."""

import os
import shutil
import tarfile
import tempfile
import urllib.request
import zipfile
from typing import Callable

from cloudify import ctx
from cloudify.exceptions import HttpException, NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types._manager import Json, Manager, if_exists, labels_of

ARCHIVE_EXTENSIONS = (".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2")
SECRETS_NOTE = "_creates_secrets"


def blueprint_id(config: Json) -> str:
    return str(config.get("id") or ctx.instance.id)


def upload_blueprint(manager: Manager, config: Json) -> None:
    """Uploads the blueprint, unless one with its ID exists."""
    name, source, labels = blueprint_id(config), config.get("blueprint_archive"), labels_of(config)
    main = config.get("main_file_name") or "blueprint.yaml"
    record = {"id": name, "blueprint_archive": source, "application_file_name": main, "labels": labels}
    ctx.instance.runtime_properties["blueprint"] = record
    existing = if_exists(manager.client.blueprints.get, name, _include=["state"])
    if existing and existing["state"] != "invalid":
        return
    if config.get("external_resource") or not source:
        raise NonRecoverableError(
            f"blueprint {name} does not exist, and there is no blueprint_archive to upload it from"
        )
    with tempfile.TemporaryDirectory() as directory:
        if source.endswith((".yaml", ".yml")):
            main = os.path.basename(source)
        archive = source if "://" in source else _fetch_archive(source, directory)
        try:
            manager.client.blueprints.publish_archive(archive, name, main, labels=labels)
        except CloudifyClientError as error:
            # Several instances can upload the same blueprint concurrently.
            if error.status_code != 409:
                raise


def _fetch_archive(resource: str, directory: str) -> str:
    """Downloads an archive, a directory or a YAML file of the current blueprint, and returns an archive's path."""
    resource = os.path.normpath(resource)
    path = os.path.join(directory, os.path.basename(resource))
    is_file = resource.endswith((".yaml", ".yml"))
    try:
        if resource.endswith(ARCHIVE_EXTENSIONS):
            return str(ctx.download_resource(resource, path))
        downloaded = ctx.download_resource(resource, path) if is_file else _download_directory(resource)
    except HttpException as error:
        if error.code != 404:
            raise
        raise NonRecoverableError(f"blueprint_archive: the blueprint has no file or directory {resource}") from error
    with tarfile.open(f"{path}.tar.gz", "w:gz") as archive:
        archive.add(downloaded, os.path.join("blueprint", os.path.basename(path)) if is_file else "blueprint")
    return f"{path}.tar.gz"


def _download_directory(resource: str) -> str:
    # The library drops only the first component of the files' paths.
    return os.path.join(ctx.download_directory(resource), *resource.split("/")[1:])


def delete_blueprint(manager: Manager, config: Json) -> None:
    name = ctx.instance.runtime_properties.get("blueprint", {}).get("id") or blueprint_id(config)
    if not config.get("external_resource"):
        _delete_unless_used("blueprint", manager.client.blueprints.delete, name)


def _delete_unless_used(kind: str, delete: Callable[[str], object], name: str) -> None:
    try:
        if_exists(delete, name)
    except CloudifyClientError as error:
        if error.error_code not in ("dependent_exists_error", "blueprint_in_use", "plugin_in_use"):
            raise
        ctx.logger.warning("Keeping %s %s: %s", kind, name, error)


def create_secrets_and_plugins(manager: Manager, secrets: Json, plugins: Json) -> None:
    properties = ctx.instance.runtime_properties
    if secrets and not properties.get(SECRETS_NOTE):
        taken = sorted(secret.key for secret in manager.client.secrets.list(key=list(secrets)))
        if taken:
            raise NonRecoverableError(f"these secrets already exist: {', '.join(taken)}")
        properties[SECRETS_NOTE] = list(secrets)
        ctx.instance.update()
    for name, value in secrets.items():
        manager.client.secrets.create(name, str(value), update_if_exists=True)
    # Once plugins are uploaded, the runtime property of the same name holds their IDs.
    for name, files in plugins.items() if isinstance(plugins, dict) else ():
        if not (files.get("wagon_path") and files.get("plugin_yaml_path")):
            raise NonRecoverableError(f"plugin {name} needs wagon_path and plugin_yaml_path")
        _upload_plugin(manager, files)


def _upload_plugin(manager: Manager, files: Json) -> None:
    names = {"wagon_path": "plugin.wgn", "plugin_yaml_path": "plugin.yaml", "icon_png_path": "icon.png"}
    with tempfile.NamedTemporaryFile(suffix=".zip") as packed:
        with zipfile.ZipFile(packed.name, "w") as archive:
            for key in filter(files.get, names):
                source = urllib.request.urlopen(files[key]) if "://" in files[key] else open(files[key], "rb")
                with source, archive.open(names[key], "w") as target:
                    shutil.copyfileobj(source, target)
        try:
            uploaded = manager.client.plugins.upload(packed.name)
        except CloudifyClientError as error:
            if error.status_code != 409:
                raise
            return
    ctx.instance.runtime_properties["plugins"] = [*ctx.instance.runtime_properties.get("plugins", []), uploaded.id]


def delete_secrets_and_plugins(manager: Manager) -> None:
    """Deletes what this instance has created, and nothing that existed before."""
    properties = ctx.instance.runtime_properties
    for plugin in properties.get("plugins", []):
        _delete_unless_used("plugin", manager.client.plugins.delete, plugin)
    for name in properties.get(SECRETS_NOTE, []):
        if_exists(manager.client.secrets.delete, name)
    for key in ("blueprint", "plugins", SECRETS_NOTE):
        properties.pop(key, None)
