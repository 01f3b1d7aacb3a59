# Declares the names of Cloudify's Kubernetes plugin that the manual uses, for machines without CONCLAVE_CORPUS.
node_types:
  cloudify.nodes.kubernetes.resources.ConfigMap:
    derived_from: cloudify.nodes.Root
    properties: {client_config: {type: dict}, definition: {type: dict}, options: {type: dict}}
