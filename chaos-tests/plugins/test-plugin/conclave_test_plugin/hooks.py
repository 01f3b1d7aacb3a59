"""An event hook."""

from cloudify.manager import get_rest_client


def record(context, prefix):
    if context["deployment_id"]:
        key = "-".join([prefix, context["workflow_id"], context["event_type"]])
        get_rest_client().secrets.create(key, context["execution_id"])
