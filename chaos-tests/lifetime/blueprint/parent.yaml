tosca_definitions_version: cloudify_dsl_1_5
imports: [types.yaml]

node_templates:
  component:
    type: cloudify.nodes.Component
    properties:
      resource_config:
        blueprint: {id: child, external_resource: true}
        deployment:
          id: {concat: [{get_input: owner}, -child]}
          inputs: {owner: {get_input: owner}, size: {get_input: size}, image: {get_input: image}}
