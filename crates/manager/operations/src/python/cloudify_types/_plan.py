"""Requests the plan for a component's child from the worker. `component/plan.rs` makes it, also for the preview."""

import hashlib
import json
from enum import Enum
from typing import Any, List, NamedTuple, Optional

from cloudify import ctx
from cloudify.exceptions import RecoverableError
from conclave_worker import WORKER

from cloudify_types._manager import Json

RECORD_PROPERTIES = ("blueprint", "_blueprints", "_declared")


class ChildAction(Enum):
    KEEP = "keep"
    UPDATE_IF_INPUTS_DIFFER = "update_if_inputs_differ"
    UPDATE = "update"


class ChildPlan(NamedTuple):
    action: ChildAction
    kept_inputs: List[str]
    reset_inputs: List[str]


class BlueprintChoice(NamedTuple):
    preferred: Optional[Json]
    version: Json


def blueprint_versions() -> List[Json]:
    return list(_request("blueprint_versions", record=_record()))


def blueprint(declared_id: str, digest: Optional[str]) -> Optional[BlueprintChoice]:
    choice = _request("blueprint", record=_record(), declared_id=declared_id, digest=digest)
    return BlueprintChoice(**choice) if choice else None


def child(**facts: Any) -> ChildPlan:
    plan = _request("child", record=_record(), **facts)
    return ChildPlan(ChildAction(plan["action"]), plan["kept_inputs"], plan["reset_inputs"])


def is_renamed(child_id: str, declared_id: str, has_suffix: bool) -> bool:
    return bool(_request("is_renamed", child_id=child_id, declared_id=declared_id, has_suffix=has_suffix))


def digest_of(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def digests(inputs: Json) -> Json:
    """Replaces the values of inputs, which can be larger than a request to the worker."""
    return {name: digest_of(value) for name, value in inputs.items()}


def _record() -> Json:
    return {name: ctx.instance.runtime_properties.get(name) for name in RECORD_PROPERTIES}


def _request(part: str, **facts: Any) -> Any:
    response = WORKER.request("component_plan", **{part: facts})
    if response["status"] != "planned":
        raise RecoverableError(f"failed to get the plan of {ctx.instance.id} from the worker ({part})")
    return response["plan"]
