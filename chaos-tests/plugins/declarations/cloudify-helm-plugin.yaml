# Declares the names of Cloudify's Helm plugin that the manual uses, for machines without CONCLAVE_CORPUS.
plugins:
  helm: {executor: central_deployment_agent, package_name: cloudify-helm-plugin}
node_types:
  cloudify.nodes.helm.Binary:
    derived_from: cloudify.nodes.SoftwareComponent
    properties: {helm_config: {type: dict}, use_existing_resource: {type: boolean}}
  cloudify.nodes.helm.Release:
    derived_from: cloudify.nodes.Root
    properties: {client_config: {type: dict}, resource_config: {type: dict}}
relationships:
  cloudify.helm.relationships.run_on_host: {derived_from: cloudify.relationships.connected_to}
