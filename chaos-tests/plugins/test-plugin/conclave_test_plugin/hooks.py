"""An event hook."""

from cloudify.manager import get_rest_client
from cloudify_rest_client.exceptions import CloudifyClientError


def record(context, prefix):
    if context["deployment_id"]:
        key = "-".join([prefix, context["workflow_id"], context["event_type"]])
        client = get_rest_client()
        try:
            client.users.list()
            value = "the token has the rights of an administrator"
        except CloudifyClientError:
            value = context["execution_id"]
        client.secrets.create(key, value)
