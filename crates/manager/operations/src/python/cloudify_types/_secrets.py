"""The secrets that a Component or a Blueprint node brings. An instance changes and deletes only those that it owns."""

from typing import List

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError

from cloudify_types._manager import Json, Manager, if_exists, remember

# The runtime property that lists the owned secrets.
OWNED = "_creates_secrets"


def _owned() -> List[str]:
    return list(ctx.instance.runtime_properties.get(OWNED, []))


def child_inputs() -> Json:
    """Returns the child's inputs as `value`, with references to the `secrets` that hold protected attributes."""
    settings: Json = ctx._context.get("protected_settings") or {}
    return settings.get("child_inputs") or {"value": None, "secrets": {}}


def _visibility(manager: Manager, name: str) -> str:
    """The input of a private deployment's child must not become usable for the whole tenant."""
    if name not in child_inputs()["secrets"]:
        return "tenant"
    parent = manager.local.deployments.get(ctx.deployment.id, _include=["visibility"])
    return "private" if parent["visibility"] == "private" else "tenant"


def _is_protected(name: str, value: object) -> bool:
    """Returns whether a declared value is, or was computed from, a private or hidden secret."""
    settings = ctx._context.get("protected_settings")
    if settings:
        public = settings["public_secrets"]
        return not isinstance(public, dict) or bool(public.get(name) != value)
    references = ctx._context.get("secret_references") or {}
    declared = references.get("inputs") or references.get("properties") or {}
    if not isinstance(declared, dict):
        return False
    is_one_reference = list(declared) == ["get_secret"]
    return is_one_reference or bool(declared.get(name, value) != value)


def adopt_migrated(manager: Manager, declared: Json, child_created_at: str = "") -> None:
    """Finds the secrets of an instance that Cloudify has installed, which keeps no list of them.

    Such a secret is younger than this deployment. It is older than the child, or still has the declared value.
    """
    if not declared or OWNED in ctx.instance.runtime_properties:
        return
    since = manager.local.deployments.get(ctx.deployment.id, _include=["created_at"])["created_at"]
    differing = outdated(manager, declared)
    younger = [secret for secret in manager.client.secrets.list(key=list(declared)) if secret.created_at >= since]
    own = [secret.key for secret in younger if secret.created_at <= child_created_at or secret.key not in differing]
    remember(OWNED, sorted(own))


def outdated(manager: Manager, declared: Json) -> List[str]:
    """Returns the declared secrets that are missing or have another value."""
    stored = {name: if_exists(manager.client.secrets.get, name) or {} for name in declared}
    return [name for name, value in declared.items() if stored[name].get("value") != str(value)]


def create_missing(manager: Manager, declared: Json) -> None:
    """Takes ownership of the declared secrets, and creates those that do not exist."""
    if not declared:
        return
    existing = {secret.key for secret in manager.client.secrets.list(key=list(declared))}
    taken = sorted(existing.difference(_owned()))
    remember(OWNED, _owned() if taken else sorted({*_owned(), *declared}))
    if taken:
        raise NonRecoverableError(f"these secrets already exist: {', '.join(taken)}")
    for name in sorted(set(declared) - existing):
        is_hidden = _is_protected(name, declared[name])
        visibility = _visibility(manager, name)
        manager.client.secrets.create(
            name, str(declared[name]), update_if_exists=True, is_hidden_value=is_hidden, visibility=visibility
        )


def store(manager: Manager, declared: Json) -> None:
    """Gives all declared secrets their values."""
    create_missing(manager, declared)
    for name in outdated(manager, declared):
        # Another user's visible secret cannot be hidden. The update then fails, and does not reveal the new value.
        is_hidden = _is_protected(name, declared[name]) or None
        manager.client.secrets.update(name, str(declared[name]), is_hidden_value=is_hidden)


def changed_since(manager: Manager, declared: Json, time: str) -> bool:
    return bool(declared) and any(
        secret.updated_at > time for secret in manager.client.secrets.list(key=list(declared))
    )


def delete_undeclared(manager: Manager, declared: Json) -> None:
    owned = _owned()
    for name in set(owned).difference(declared):
        if_exists(manager.client.secrets.delete, name)
    if not set(owned).issubset(declared):
        ctx.instance.runtime_properties[OWNED] = [name for name in owned if name in declared]


def delete(manager: Manager) -> None:
    delete_undeclared(manager, {})
    ctx.instance.runtime_properties.pop(OWNED, None)
