"""Keeps the runtime properties of a Python operation that the manager cannot store as they are.

Cloudify's library writes all properties of an instance at once, with the version that it has read. This module repeats
a rejected write: merged with the changes of other writers, or without the values that exceed the size limit.
`property_merge.rs` has the same merge rules for shell scripts.
"""

import copy
import json
from typing import Any

CONFLICT = 409
TOO_LARGE = 413
ABSENT = object()


class SameKeyChanged(Exception):
    """Two writers have changed the same key."""


def is_same(first: Any, second: Any) -> bool:
    """Compares two values as JSON, in which `true` differs from `1`."""
    if first is ABSENT or second is ABSENT:
        return first is second
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)


def merge(base: Any, ours: Any, theirs: Any) -> Any:
    """Applies the changes from `base` to `ours` to `theirs`."""
    merged = dict(theirs)
    for key in {**base, **ours}:
        original, our_value, their_value = (side.get(key, ABSENT) for side in (base, ours, theirs))
        if is_same(our_value, original):
            continue
        if not is_same(their_value, original):
            merged[key] = merge_mappings(original, our_value, their_value)
        elif our_value is ABSENT:
            del merged[key]
        else:
            merged[key] = our_value
    return merged


def merge_mappings(original: Any, ours: Any, theirs: Any) -> Any:
    """Merges a value that both sides have changed, which is possible only for a mapping. Both may have created it."""
    base = {} if original is ABSENT else original
    if not all(isinstance(side, dict) for side in (base, ours, theirs)):
        raise SameKeyChanged()
    return merge(base, ours, theirs)


def as_json(properties: Any) -> Any:
    """Turns tuples into lists and keys into strings, as in the stored values."""
    return json.loads(json.dumps(properties))


def remember_stored_properties(context: Any) -> None:
    context._stored_properties = copy.deepcopy(dict(context._node_instance.runtime_properties))


def rebase(context: Any) -> bool:
    """Applies the unsaved changes to the latest version of the instance. Returns whether that was possible."""
    outdated = context._node_instance
    current = context._endpoint.get_node_instance(context.id)
    if current.version <= outdated.version:
        return False
    try:
        merged = merge(context._stored_properties, as_json(outdated.runtime_properties), current.runtime_properties)
    except SameKeyChanged:
        return False
    context._node_instance = current
    remember_stored_properties(context)
    current.runtime_properties = merged
    return True


def revert_largest_changes(context: Any) -> "list[str]":
    """Reverts the largest changed keys, until half of the changed bytes are gone. Returns those keys."""
    stored = context._stored_properties
    properties = as_json(context._node_instance.runtime_properties)
    changed = [key for key, value in properties.items() if not is_same(value, stored.get(key, ABSENT))]
    sizes = {key: len(json.dumps(properties[key])) for key in changed}
    excess = sum(sizes.values()) / 2
    reverted = []
    for key in sorted(changed, key=sizes.__getitem__, reverse=True):
        if excess <= 0:
            break
        excess -= sizes[key]
        reverted.append(key)
        if key in stored:
            properties[key] = copy.deepcopy(stored[key])
        else:
            del properties[key]
    context._node_instance.runtime_properties = properties
    return reverted


def recover_rejected_updates(context_class: Any) -> None:
    """Patches Cloudify's `NodeInstanceContext`. Versions of the library without these methods are left unchanged."""
    if not (hasattr(context_class, "_get_node_instance") and hasattr(context_class, "update")):
        return
    from cloudify.exceptions import NonRecoverableError
    from cloudify_rest_client.exceptions import CloudifyClientError

    load, store = context_class._get_node_instance, context_class.update

    def get_node_instance(self: Any) -> None:
        load(self)
        if self._node_instance.runtime_properties.modifiable:
            remember_stored_properties(self)

    def update(self: Any, on_conflict: Any = None) -> None:
        # An operation with its own handler relies on seeing every concurrent change.
        if on_conflict is not None:
            store(self, on_conflict)
            return
        dropped_keys, reason = [], None
        while True:
            try:
                store(self)
                break
            except CloudifyClientError as error:
                if error.status_code == CONFLICT and rebase(self):
                    continue
                # The small values include the ID of a new resource, which a later `delete` needs.
                reverted = revert_largest_changes(self) if error.status_code == TOO_LARGE else []
                if not reverted:
                    raise
                dropped_keys += reverted
                reason = error
        if dropped_keys:
            names = ", ".join(dropped_keys)
            raise NonRecoverableError(f"Failed to store the runtime properties {names:.200} of {self.id}: {reason}")

    context_class._get_node_instance = get_node_instance
    context_class.update = update
