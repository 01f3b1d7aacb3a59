# Declares the names of Cloudify's Terraform plugin that the manual uses, for machines without CONCLAVE_CORPUS.
node_types:
  cloudify.nodes.terraform:
    derived_from: cloudify.nodes.SoftwareComponent
    properties: {terraform_config: {type: dict}, resource_config: {type: dict}}
  cloudify.nodes.terraform.Module:
    derived_from: cloudify.nodes.ApplicationModule
    properties: {resource_config: {type: dict}}
relationships:
  cloudify.relationships.terraform.run_on_host: {derived_from: cloudify.relationships.connected_to}
