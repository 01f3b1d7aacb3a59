"""The blueprint that a Component or a Blueprint node brings. The plan chooses its ID."""

import hashlib
import os
import shutil
import tarfile
import tempfile
from typing import Any, Dict, Optional

from cloudify import ctx
from cloudify.exceptions import HttpException, NonRecoverableError
from cloudify_rest_client.exceptions import CloudifyClientError

from cloudify_types import _plan
from cloudify_types._manager import Json, Manager, delete_unless_used, if_exists, labels_of

ARCHIVE_EXTENSIONS = (".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2")
YAML_EXTENSIONS = (".yaml", ".yml")
# The runtime property that lists the stored blueprint for each version of the source.
VERSIONS = "_blueprints"
# The labels of an uploaded blueprint: the digest of its source, and a digest of the identity of its uploader. Other
# managers reject unknown keys with the prefix `csys-`.
SOURCE_LABEL = "conclave-source-digest"
OWNER_LABEL = "conclave-uploader"


class Blueprint:
    """The blueprint that `config` declares, as a context manager that removes its temporary files."""

    def __init__(self, manager: Manager, config: Json, has_fixed_id: bool = False) -> None:
        """With `has_fixed_id`, the first version gets the declared ID, because others refer to the blueprint by it."""
        self.manager = manager
        self.has_fixed_id = has_fixed_id
        self.config = config
        self.declared_id = str(config.get("id") or ctx.instance.id)
        self.source = "" if config.get("external_resource") else config.get("blueprint_archive") or ""
        self.main = config.get("main_file_name") or "blueprint.yaml"
        self._directory = tempfile.TemporaryDirectory()
        self._location: Optional[str] = None
        self._version: Optional[Json] = None

    def __enter__(self) -> "Blueprint":
        return self

    def __exit__(self, *_: Any) -> None:
        self._directory.cleanup()

    def stored_id(self) -> str:
        """Returns the ID under which the declared version is stored, or will be."""
        return str(self._find_version()["id"]) if self.source else self.declared_id

    def upload(self) -> str:
        """Uploads the declared version unless it is stored, and returns its ID."""
        name = self.stored_id()
        versions = _plan.blueprint_versions()
        is_new = bool(self.source) and self._version not in versions
        existing = if_exists(self.manager.client.blueprints.get, name, _include=["state", "labels"])
        is_stored = existing and existing["state"] != "invalid"
        # An earlier release has uploaded its versions without the label.
        if is_stored and self.source and name == self.declared_id and (is_new or _label(existing, SOURCE_LABEL)):
            self._require_same_source(existing)
        if is_new:
            versions.append(self._find_version())
        if ctx.instance.runtime_properties.get(VERSIONS) != versions:
            ctx.instance.runtime_properties[VERSIONS] = versions
        if not is_stored:
            # The version is stored before its upload, so that an uninstall finds it.
            ctx.instance.update()
            self._publish(name)
        record = {
            "id": name,
            "blueprint_archive": self.config.get("blueprint_archive"),
            "application_file_name": self.main,
            "labels": labels_of(self.config),
        }
        if ctx.instance.runtime_properties.get("blueprint") != record:
            ctx.instance.runtime_properties["blueprint"] = record
        return name

    def _find_version(self) -> Json:
        if self._version is None:
            self._version = self._choose_version()
        return self._version

    def _choose_version(self) -> Json:
        self._location = self.source if "://" in self.source else _fetch(self.source, self._directory.name)
        choice = _plan.blueprint(self.declared_id, self._location and _digest(self._location, self.main))
        if not choice:
            raise self._missing_source()
        if not choice.preferred:
            return choice.version
        if self.has_fixed_id:
            return choice.preferred
        stored = if_exists(self.manager.client.blueprints.get, choice.preferred["id"], _include=["labels"])
        has_same_source = stored and _label(stored, SOURCE_LABEL) == choice.preferred["digest"]
        return choice.preferred if has_same_source else choice.version

    def _missing_source(self) -> Exception:
        error: Exception = NonRecoverableError(
            f"blueprint_archive: the blueprint has no file or directory {self.source}"
        )
        return error

    def _require_same_source(self, stored: Json) -> None:
        if _label(stored, SOURCE_LABEL) != self._find_version()["digest"]:
            raise NonRecoverableError(
                f"blueprint {self.declared_id} already exists, and was not uploaded from this blueprint_archive: "
                "delete it, choose another ID, or set external_resource to use it as it is"
            )

    def _publish(self, name: str) -> None:
        if not self.source:
            raise NonRecoverableError(
                f"blueprint {name} does not exist, and there is no blueprint_archive to upload it from"
            )
        if not self._location:
            raise self._missing_source()
        main = os.path.basename(self.source) if self.source.endswith(YAML_EXTENSIONS) else self.main
        origin = [{SOURCE_LABEL: self._find_version()["digest"]}, {OWNER_LABEL: _owner(self.has_fixed_id)}]
        blueprints = self.manager.client.blueprints
        try:
            blueprints.publish_archive(_packed(self._location), name, main, labels=labels_of(self.config) + origin)
        except CloudifyClientError as error:
            # Several instances can upload the same blueprint concurrently.
            if error.status_code != 409:
                raise
            if name == self.declared_id:
                self._require_same_source(blueprints.get(name, _include=["labels"]))


def _label(blueprint: Json, key: str) -> Optional[str]:
    return next((label["value"] for label in blueprint.get("labels") or [] if label["key"] == key), None)


def _owner(has_fixed_id: bool) -> str:
    """Identifies the uploader without showing the ID of a private deployment.

    The components of one deployment own their blueprints together, so that the last one of them deletes a blueprint.
    """
    node = ctx.node.id if has_fixed_id else None
    return _plan.digest_of([ctx.tenant_name, ctx.deployment.id, node])


def _fetch(resource: str, directory: str) -> Optional[str]:
    """Downloads an archive, a YAML file or a directory of the current blueprint. Returns None if there is none."""
    resource = os.path.normpath(resource)
    try:
        if resource.endswith(ARCHIVE_EXTENSIONS + YAML_EXTENSIONS):
            return str(ctx.download_resource(resource, os.path.join(directory, os.path.basename(resource))))
        downloaded = shutil.move(ctx.download_directory(resource), os.path.join(directory, "source"))
    except HttpException as error:
        if error.code != 404:
            raise
        return None
    # The library drops only the first component of the files' paths.
    return os.path.join(downloaded, *resource.split("/")[1:])


def _packed(location: str) -> str:
    if "://" in location or location.endswith(ARCHIVE_EXTENSIONS):
        return location
    name = "blueprint" if os.path.isdir(location) else os.path.join("blueprint", os.path.basename(location))
    with tarfile.open(f"{location}.tar.gz", "w:gz") as archive:
        archive.add(location, name)
    return f"{location}.tar.gz"


def _digest(location: str, main: str) -> str:
    """Returns the digest of the main file's name and of the URL or the files, as `component_blueprints.rs` does."""
    parts = [main]
    if "://" in location:
        parts.append(location)
    else:
        for name, digest in sorted(_file_digests(location).items()):
            parts += [name, digest]
    return hashlib.sha256("\0".join(parts).encode("utf-8", "replace")).hexdigest()


def _file_digests(root: str) -> Dict[str, str]:
    if not os.path.isdir(root):
        return {"": _file_digest(root)}
    paths = [os.path.join(directory, name) for directory, _, names in os.walk(root) for name in names]
    return {os.path.relpath(path, root): _file_digest(path) for path in paths}


def _file_digest(path: str) -> str:
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        for chunk in iter(lambda: file.read(1 << 16), b""):
            digest.update(chunk)
    return digest.hexdigest()


def _is_own(manager: Manager, name: str, has_fixed_id: bool) -> bool:
    stored = if_exists(manager.client.blueprints.get, name, _include=["labels", "created_at", "created_by"])
    if not stored:
        return False
    owner = _label(stored, OWNER_LABEL)
    is_own = owner == _owner(has_fixed_id) if owner else _was_uploaded_by_execution(manager, stored)
    if not is_own:
        ctx.logger.info("Keeping blueprint %s, because this node has not uploaded it", name)
    return is_own


def _was_uploaded_by_execution(manager: Manager, blueprint: Json) -> bool:
    """Recognizes an upload by Cloudify or an earlier release, which set no label, by its time and its user."""
    executions = manager.local.executions.list(
        deployment_id=ctx.deployment.id, _include=["started_at", "ended_at", "created_by"], _get_all_results=True
    )
    for execution in executions:
        uploader = manager.config.get("username") or execution["created_by"]
        if execution["started_at"] and execution["ended_at"] and blueprint["created_by"] == uploader:
            if execution["started_at"] <= blueprint["created_at"] <= execution["ended_at"]:
                return True
    return False


def delete(manager: Manager, config: Json, has_fixed_id: bool = False) -> None:
    """Deletes the versions that this node has uploaded, unless something else uses them."""
    properties = ctx.instance.runtime_properties
    is_external = config.get("external_resource")
    names = {version["id"] for version in _plan.blueprint_versions() if version["digest"] or not is_external}
    if is_external:
        names.discard(config.get("id"))
    for name in sorted(names):
        if _is_own(manager, name, has_fixed_id):
            delete_unless_used("blueprint", manager.client.blueprints.delete, name)
    properties.pop("blueprint", None)
    properties.pop(VERSIONS, None)
