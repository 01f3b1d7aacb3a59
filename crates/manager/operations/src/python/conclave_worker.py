"""Sends an operation's log lines, and its requests for its own script and node instances, to the management worker.

The worker keeps each line until a manager has stored it, and responds to an update after its commit. Any request that
the worker does not serve goes to the REST API. `operation_link.rs` defines the messages.
"""

import errno
import inspect
import json
import os
import socket
import sys
import threading
import time
from typing import Any

ADDRESS_VARIABLE = "CONCLAVE_WORKER"
MAX_REQUEST_BYTES = 1 << 20
# A node arrives with its instance. Its properties may contain attributes, so it is used only for a short time.
MAX_NODE_AGE_SECONDS = 1
DECLINED = {"status": "declined"}
INSTANCE_FIELDS = [
    "runtime_properties",
    "state",
    "version",
    "host_id",
    "relationships",
    "index",
    "scaling_groups",
    "system_properties",
]


class WorkerConnection:
    """The connection of an operation's main process. It opens with the first request."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.process: int | None = None
        self.socket: Any = None
        self.responses: Any = None
        self.is_ready = True

    def request(self, kind: str, **fields: Any) -> Any:
        # The main process leads its process group. Its children must not share the connection.
        if ADDRESS_VARIABLE not in os.environ or os.getpid() != (self.process or os.getpgrp()):
            return DECLINED
        try:
            message = json.dumps({kind: fields}, allow_nan=False).encode() + b"\n"
        except (TypeError, ValueError):
            return DECLINED
        # The REST API has no equivalent of a plan.
        prefers_rest = len(message) > MAX_REQUEST_BYTES and kind != "component_plan"
        with self.lock:
            if not self.is_ready or prefers_rest:
                return DECLINED
            # A signal handler may send a request or raise an exception before this response has been read.
            self.is_ready = False
            try:
                if self.socket is None:
                    self.connect()
                self.socket.sendall(message)
                response = json.loads(self.responses.readline())
            except (json.JSONDecodeError, UnicodeDecodeError):
                return DECLINED
            except OSError as error:
                # The operation's own signal handler may have raised this, typically as a TimeoutError.
                if error.errno in (None, errno.ETIME):
                    raise
                return DECLINED
            self.is_ready = True
            return response

    def connect(self) -> None:
        host, port, secret = os.environ[ADDRESS_VARIABLE].split(":")
        self.process = os.getpid()
        self.socket = socket.socket()
        self.socket.settimeout(None)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.connect((host, int(port)))
        self.socket.sendall(json.dumps({"secret": secret}).encode() + b"\n")
        self.responses = self.socket.makefile("rb")


WORKER = WorkerConnection()


def send_lines(messages: "list[Any]") -> bool:
    """Sends messages of Cloudify's library that have the same context. Returns whether the worker has taken them."""
    context = messages[0].get("context") or {}
    task_id = context.get("task_id")
    lines = []
    for message in messages:
        is_standard = message.get("logger") == f"ctx.{task_id}" or message.get("event_type") == "plugin_event"
        if not is_standard or "task_error_causes" in context:
            return False
        lines.append({"level": message.get("level"), "text": message.get("message", {}).get("text")})
    response = WORKER.request("lines", task_id=task_id, instance=context.get("node_id"), lines=lines)
    return bool(response["status"] == "done")


def route_logs(logs: Any) -> None:
    publish = logs._publish_message

    def publish_message(message: Any, message_type: str, logger: Any, skip_send: bool = False) -> None:
        content = message.get("message")
        if isinstance(content, dict) and isinstance(content.get("text"), str):
            # A file name that is not UTF-8 has unpaired surrogates, which a manager would reject.
            content["text"] = content["text"].encode(errors="backslashreplace").decode()
        is_sent = skip_send or send_lines([message])
        publish(message, message_type, logger, skip_send=is_sent)

    logs._publish_message = publish_message


def route_script(manager: Any) -> None:
    download = manager.get_resource

    def get_resource(blueprint_id: str, deployment_id: str, tenant_name: str, resource_path: str) -> Any:
        location = {"tenant": tenant_name, "blueprint": blueprint_id, "deployment": deployment_id}
        response = WORKER.request("script", path=resource_path, **location)
        if response["status"] == "script":
            return response["source"].encode()
        return download(blueprint_id, deployment_id, tenant_name, resource_path)

    manager.get_resource = get_resource


def is_running_script(resource_path: str) -> bool:
    """Returns whether a resource is the script of the current operation or workflow."""
    from cloudify import state

    for current in (state.current_ctx, state.current_workflow_ctx):
        try:
            context = getattr(current.get_ctx(), "_context", {})
            script_path = str(current.get_parameters().get("script_path"))
        except RuntimeError:
            continue
        # The library has removed the namespace from the resource's path.
        is_same_file = script_path.rpartition("--")[2] == resource_path
        return is_same_file and str(context.get("task_name")).startswith("script_runner.tasks.")
    return False


def prefer_blueprint_scripts(manager: Any) -> None:
    """Keeps a deployment's file from replacing the blueprint's script when the library downloads that script."""
    default_paths = manager._resource_paths

    def resource_paths(blueprint_id: str, deployment_id: str, tenant_name: str, resource_path: str, **rest: Any) -> Any:
        paths = default_paths(blueprint_id, deployment_id, tenant_name, resource_path, **rest)
        if not (blueprint_id and deployment_id and is_running_script(resource_path)):
            return paths
        in_deployment, in_blueprint, *others = paths
        return [in_blueprint, in_deployment, *others]

    manager._resource_paths = resource_paths


class PartialNode:
    """The fields of a node that the worker provides. Any other access loads the whole node from the REST API."""

    def __init__(self, node: Any, load: Any) -> None:
        self._fields = {name: node[name] for name in ("id", "properties", "type_hierarchy")}
        self._fields["type"] = node["type_name"]
        self._load = load
        self._node: Any = None

    def _whole(self) -> Any:
        if self._node is None:
            self._node = self._load()
        self._node.update(self._fields)
        return self._node

    def get(self, name: str, default: Any = None) -> Any:
        return self._fields[name] if name in self._fields else self._whole().get(name, default)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._fields[name] if name in self._fields else getattr(self._whole(), name)

    def __getitem__(self, name: str) -> Any:
        return self._fields[name] if name in self._fields else self._whole()[name]

    def __setitem__(self, name: str, value: Any) -> None:
        self._fields[name] = value

    def __iter__(self) -> Any:
        return iter(self._whole())


def route_instances(endpoint_class: Any, instance_class: Any) -> None:
    from cloudify_rest_client.exceptions import CloudifyClientError

    get_node_by_rest = endpoint_class.get_node
    get_instance_by_rest = endpoint_class.get_node_instance
    update_by_rest = endpoint_class.update_node_instance
    recent_nodes: dict[Any, tuple[float, Any]] = {}

    def get_node(self: Any, node_id: str, instance_context: Any = None) -> Any:
        read_at, node = recent_nodes.pop(instance_context, (0.0, None))
        if node is None or time.monotonic() - read_at > MAX_NODE_AGE_SECONDS:
            node = WORKER.request("read", instance=instance_context).get("node")
        if node is None or node["id"] != node_id:
            return get_node_by_rest(self, node_id, instance_context)
        return PartialNode(node, lambda: get_node_by_rest(self, node_id, instance_context))

    def get_node_instance(self: Any, node_instance_id: str) -> Any:
        response = WORKER.request("read", instance=node_instance_id)
        if response["status"] != "found":
            return get_instance_by_rest(self, node_instance_id)
        recent_nodes[node_instance_id] = (time.monotonic(), response["node"])
        fields = {name: response["instance"][name] for name in INSTANCE_FIELDS}
        instance = instance_class(node_instance_id, response["node"]["id"], **fields)
        instance.stored_state = instance.state
        return instance

    def update_node_instance(self: Any, node_instance: Any) -> None:
        recent_nodes.clear()
        version = node_instance.version
        response = DECLINED
        # The worker changes only runtime properties.
        if node_instance.state == getattr(node_instance, "stored_state", None):
            properties = node_instance.runtime_properties
            response = WORKER.request("update", instance=node_instance.id, version=version, properties=properties)
        if response["status"] == "conflict":
            message = f"Node instance update conflict [update version={version}]"
            raise CloudifyClientError(message, status_code=409, error_code="conflict_error")
        if response["status"] != "done":
            update_by_rest(self, node_instance)

    endpoint_class.get_node = get_node
    endpoint_class.get_node_instance = get_node_instance
    endpoint_class.update_node_instance = update_node_instance


def parameters_of(function: Any) -> "list[str]":
    return list(inspect.signature(function).parameters) if function else []


def route_to_worker() -> None:
    """Patches Cloudify's library. Versions of the library that have other signatures are left unchanged."""
    logs = sys.modules.get("cloudify.logs")
    if parameters_of(getattr(logs, "_publish_message", None)) == ["message", "message_type", "logger", "skip_send"]:
        route_logs(logs)
    manager = sys.modules.get("cloudify.manager")
    resource_parameters = parameters_of(getattr(manager, "get_resource", None))
    if resource_parameters == ["blueprint_id", "deployment_id", "tenant_name", "resource_path"]:
        route_script(manager)
        if parameters_of(getattr(manager, "_resource_paths", None))[:4] == resource_parameters:
            prefer_blueprint_scripts(manager)
    endpoint_class = getattr(sys.modules.get("cloudify.endpoint"), "ManagerEndpoint", None)
    instance_class = getattr(manager, "NodeInstance", None)
    node_parameters = parameters_of(getattr(endpoint_class, "get_node", None))
    has_same_fields = parameters_of(instance_class)[2:] == INSTANCE_FIELDS
    if has_same_fields and node_parameters == ["self", "node_id", "instance_context"]:
        route_instances(endpoint_class, instance_class)
