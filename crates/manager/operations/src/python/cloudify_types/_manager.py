"""Settings of the current operation, and requests to the manager that holds the other deployment."""

import functools
import ipaddress
from typing import Any, Callable, Dict, List, Optional

from cloudify import ctx
from cloudify.decorators import operation
from cloudify.exceptions import NonRecoverableError
from cloudify.manager import get_rest_client
from cloudify_rest_client import CloudifyClient
from cloudify_rest_client.exceptions import CloudifyClientError

Json = Dict[str, Any]
LOCAL_HOSTS = ("127.0.0.1", "localhost")


def composition_operation(function: Callable[..., Any]) -> Any:
    """Declares a resumable operation. A rejected request fails it for good, whereas an outage is retried."""

    @functools.wraps(function)
    def run(*arguments: Any, **inputs: Any) -> Any:
        inputs.pop("ctx", None)
        try:
            return function(*arguments, **inputs)
        except CloudifyClientError as error:
            if is_rejection(error):
                raise NonRecoverableError(str(error)) from error
            raise

    return operation(resumable=True)(run)


def is_rejection(error: Optional[BaseException]) -> bool:
    return isinstance(error, CloudifyClientError) and 400 <= error.status_code < 500


def delete_unless_used(kind: str, delete: Callable[[str], object], name: str) -> None:
    try:
        if_exists(delete, name)
    except CloudifyClientError as error:
        if error.error_code not in ("dependent_exists_error", "blueprint_in_use", "plugin_in_use"):
            raise
        ctx.logger.warning("Keeping %s %s: %s", kind, name, error)


def instance_state() -> str:
    # The operation has received the state with its instance, but the context has no property for it.
    ctx.instance._get_node_instance_if_needed()
    return str(ctx.instance._node_instance.state)


def remember(name: str, value: Any) -> None:
    """Stores a runtime property at once, before the effect that it describes."""
    if ctx.instance.runtime_properties.get(name) != value:
        ctx.instance.runtime_properties[name] = value
        ctx.instance.update()


def setting(name: str, inputs: Json) -> Any:
    """Returns the operation's input, the runtime property or the node's property, whichever is set first."""
    return inputs.get(name) or ctx.instance.runtime_properties.get(name) or ctx.node.properties.get(name) or {}


def if_exists(request: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Sends a request. Returns None if its resource does not exist."""
    try:
        return request(*arguments, **options)
    except CloudifyClientError as error:
        if error.status_code != 404:
            raise
        return None


def labels_of(config: Json) -> List[Json]:
    labels = config.get("labels") or []
    if not all(isinstance(label, dict) and len(label) == 1 for label in labels):
        raise NonRecoverableError(f"labels must be a list of mappings with one entry each, not {labels!r}")
    return list(labels)


def _is_exempt_from_tls(host: str) -> bool:
    """Decides as `conclave_net::check_insecure_host` does."""
    name = host.strip("[]").lower()
    try:
        address = ipaddress.ip_address(name)
    except ValueError:
        return name == "localhost" or name in ctx._context.get("insecure_hosts", [])
    return address.is_loopback or str(address) in ctx._context.get("insecure_hosts", [])


def _connect(config: Json) -> CloudifyClient:
    """Returns a client for another manager, unless it would expose the credentials. The default protocol is HTTP."""
    if config.get("protocol") != "https" or config.get("trust_all"):
        hosts = config.get("host") or "localhost"
        for host in [hosts] if isinstance(hosts, str) else hosts:
            if not _is_exempt_from_tls(host):
                raise NonRecoverableError(
                    f"client: refused to send a credential to {host} without verified TLS: set `protocol: https` "
                    f"without `trust_all`, or have an operator add {host} to the setting insecure_hosts"
                )
    return CloudifyClient(**config)


class Manager:
    """This manager, or the one that the property `client` names."""

    def __init__(self, config: Optional[Json]) -> None:
        self.config = config or {}
        self.local = get_rest_client()
        self.client = _connect(self.config) if self.config else self.local

    def is_external(self) -> bool:
        if not self.config:
            return False
        hosts = self.config.get("host") or "localhost"
        own = set(LOCAL_HOSTS).union(*((node.private_ip, node.public_ip) for node in self.local.manager.get_managers()))
        is_other_tenant = self.config.get("tenant", ctx.tenant_name) != ctx.tenant_name
        return is_other_tenant or own.isdisjoint([hosts] if isinstance(hosts, str) else hosts)

    def copy_capabilities(self, deployment: str, instance: Any) -> None:
        capabilities = self.capabilities(deployment)
        if capabilities != instance.runtime_properties.get("capabilities"):
            instance.runtime_properties["capabilities"] = capabilities

    def capabilities(self, deployment: str) -> Any:
        return self.client.deployments.capabilities.get(deployment)["capabilities"]

    def require_available(self, deployment: Json) -> None:
        if deployment["installation_status"] != "active":
            raise NonRecoverableError(f"deployment {deployment['id']} is not healthy: it is not installed")
        if deployment.get("unavailable_instances"):
            reason = "some of its instances are unavailable"
            raise NonRecoverableError(f"deployment {deployment['id']} is not healthy: {reason}")

    def require_healthy(self, deployment_id: str) -> None:
        deployment = self.client.deployments.get(deployment_id)
        self.require_available(deployment)
        for is_unhealthy, reason in [
            (deployment["latest_execution_status"] == "failed", "its latest execution failed"),
            (deployment["deployment_status"] == "requires_attention", "it requires attention"),
            (deployment.get("drifted_instances"), "some of its instances have drifted"),
        ]:
            if is_unhealthy:
                raise NonRecoverableError(f"deployment {deployment_id} is not healthy: {reason}")

    def drifted_capabilities(self, deployment: str) -> List[str]:
        current, copied = self.capabilities(deployment), ctx.instance.runtime_properties.get("capabilities") or {}
        return sorted(name for name in {*current, *copied} if current.get(name) != copied.get(name))

    def add_dependency(self, kind: str, target: str) -> None:
        creator = f"{kind}.{ctx.instance.id}"
        for client, fields in self._dependency_halves(target):
            if not client.inter_deployment_dependencies.list(dependency_creator=creator).items:
                client.inter_deployment_dependencies.create(creator, **fields)

    def remove_dependency(self, kind: str, target: str) -> None:
        for client, fields in self._dependency_halves(target):
            if_exists(client.inter_deployment_dependencies.delete, f"{kind}.{ctx.instance.id}", **fields)

    def _dependency_halves(self, target: str) -> List[Any]:
        source = ctx.deployment.id
        if not self.is_external():
            return [(self.local, {"source_deployment": source, "target_deployment": target})]
        # Anyone in the tenant can list dependencies, so they hold no credentials.
        address = {key: self.config[key] for key in ("host", "port", "tenant") if key in self.config}
        hosts = [node.public_ip for node in self.local.manager.get_managers()]
        here = {"source_deployment": source, "external_target": {"deployment": target, "client_config": address}}
        origin = {"deployment": source, "tenant": ctx.tenant_name, "host": hosts}
        return [
            (self.local, here),
            (self.client, {"source_deployment": None, "target_deployment": target, "external_source": origin}),
        ]
