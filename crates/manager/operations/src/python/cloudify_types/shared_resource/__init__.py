"""Operations of `cloudify.nodes.SharedResource` and of the relationships to it."""

from cloudify_types.shared_resource.operations import (
    check_drift,
    check_status,
    connect_deployment,
    disconnect_deployment,
    execute_workflow,
    heal,
    prepare_reconnection,
    refresh,
    update,
)

__all__ = [
    "check_drift",
    "check_status",
    "connect_deployment",
    "disconnect_deployment",
    "execute_workflow",
    "heal",
    "prepare_reconnection",
    "refresh",
    "update",
]
