"""Operations of `cloudify.nodes.PasswordSecret`, which generates a password and stores it as a secret."""

import secrets
import string
from typing import Any, Dict

from cloudify import ctx
from cloudify.exceptions import NonRecoverableError
from cloudify.manager import get_rest_client

from cloudify_types._manager import Json, composition_operation, if_exists, setting

CLASSES = {
    "uppercase": string.ascii_uppercase,
    "lowercase": string.ascii_lowercase,
    "digits": string.digits,
    "symbols": string.punctuation + " ",
}
FORBIDDEN = -1
LENGTH_MIN = 6
ADOPTED = "_is_adopted"


def _minimums(inputs: Json) -> Dict[str, int]:
    """Returns the least number of characters of each class that is allowed."""
    length, counts = setting("length", inputs) or 0, {name: setting(name, inputs) or 0 for name in CLASSES}
    allowed = {name: count for name, count in counts.items() if count != FORBIDDEN}
    for is_invalid, reason in [
        (length < LENGTH_MIN, f"length must be at least {LENGTH_MIN}"),
        (min(counts.values()) < FORBIDDEN, f"{', '.join(CLASSES)} must be at least {FORBIDDEN}"),
        (not allowed, "at least one class of characters must be allowed"),
        (sum(allowed.values()) > length, "the required characters exceed the length"),
    ]:
        if is_invalid:
            raise NonRecoverableError(reason)
    return allowed


def _generate(inputs: Json) -> str:
    minimums = _minimums(inputs)
    characters = [secrets.choice(CLASSES[name]) for name, count in minimums.items() for _ in range(count)]
    allowed = "".join(CLASSES[name] for name in minimums)
    characters += [secrets.choice(allowed) for _ in range(setting("length", inputs) - len(characters))]
    secrets.SystemRandom().shuffle(characters)
    return "".join(characters)


@composition_operation
def creation_validation(**inputs: Any) -> None:
    _minimums(inputs)


@composition_operation
def create(**inputs: Any) -> None:
    client, properties = get_rest_client(), ctx.instance.runtime_properties
    may_adopt, name = setting("use_secret_if_exists", inputs), setting("secret_name", inputs)
    if may_adopt and not name:
        raise NonRecoverableError("use_secret_if_exists requires a secret_name")
    name = name or f"ps_{ctx.deployment.id}_{ctx.instance.id}"
    exists = bool(client.secrets.list(key=name).items)
    if properties.get("secret_name") != name:
        if exists and not may_adopt:
            raise NonRecoverableError(f"the secret {name} already exists")
        properties["secret_name"] = name
        if exists:
            properties[ADOPTED] = True
        ctx.instance.update()
    if not exists:
        client.secrets.create(name, _generate(inputs))
    # An update replaces the mapping, so `properties` may be stale.
    ctx.instance.runtime_properties["password"] = {"get_secret": name}


@composition_operation
def delete(**_: Any) -> None:
    properties = ctx.instance.runtime_properties
    if properties.get("secret_name") and not properties.get(ADOPTED):
        if_exists(get_rest_client().secrets.delete, properties["secret_name"])
    for key in ("secret_name", "password", ADOPTED):
        properties.pop(key, None)
