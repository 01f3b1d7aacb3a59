"""Names that Cloudify's utilities and Kubernetes plugins import."""

SHARED_RESOURCE_TYPE = "cloudify.nodes.SharedResource"
WORKFLOW_EXECUTION_TIMEOUT = 1800
