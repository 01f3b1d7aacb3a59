tosca_definitions_version: cloudify_dsl_1_5
description: Applies a Terraform module. See docs/applications/plugins.md#terraform.

imports:
  - cloudify/types/types.yaml
  - plugin:cloudify-terraform-plugin

inputs:
  greeting:
    type: string
    default: hello

node_templates:
  terraform:
    type: cloudify.nodes.terraform
    properties:
      terraform_config:
        executable_path: /usr/local/bin/terraform
      resource_config:
        use_existing_resource: true

  module:
    type: cloudify.nodes.terraform.Module
    properties:
      resource_config:
        source:
          location: module.tar.gz
        variables:
          greeting: {get_input: greeting}
    relationships:
      - type: cloudify.relationships.terraform.run_on_host
        target: terraform

capabilities:
  page_id:
    value: {get_attribute: [module, outputs, page_id, value]}
  greeting:
    value: {get_attribute: [module, outputs, greeting, value]}
