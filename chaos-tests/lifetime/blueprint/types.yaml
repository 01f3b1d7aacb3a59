tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]

inputs:
  owner: {type: string, description: "The top-level deployment, which also names the secret."}
  size: {type: integer}
  image: {type: string, default: first}

dsl_definitions:
  script: &script {implementation: provision.sh, executor: central_deployment_agent, max_retries: 0}
  inputs: &inputs
    owner: {default: {get_input: owner}}
    password: {default: {get_secret: {get_input: owner}}}
    instance: {default: {get_attribute: [SELF, node_instance_id]}}
    count: {default: {get_property: [SELF, count]}}
  lifecycle: &lifecycle
    create: {<<: *script, inputs: {<<: *inputs, action: {default: create}}}
    delete: {<<: *script, inputs: {<<: *inputs, action: {default: delete}}}

node_types:
  Resources:
    derived_from: cloudify.nodes.Root
    properties:
      count: {type: integer, default: 1}
      image: {type: string, default: none}
    interfaces:
      cloudify.interfaces.lifecycle: *lifecycle
      checks:
        verify: {<<: *script, inputs: {<<: *inputs, action: {default: verify}}}
        tick: {<<: *script, inputs: {<<: *inputs, action: {default: tick}}}
  PythonResources:
    derived_from: Resources
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {<<: *script, implementation: provision.py, inputs: {<<: *inputs, action: {default: create}}}
  Host:
    derived_from: cloudify.nodes.Compute
    properties:
      count: {type: integer, default: 1}
    interfaces:
      cloudify.interfaces.lifecycle: *lifecycle
