"""Names that Cloudify's utilities plugin imports."""

SHARED_RESOURCE_TYPE = "cloudify.nodes.SharedResource"
