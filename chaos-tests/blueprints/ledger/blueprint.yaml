tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]

inputs:
  ledger: {type: string, description: The file that records this deployment's requests to the mock cloud.}
  networks: {type: integer}
  volumes: {type: integer}
  servers: {type: integer}

node_types:
  Resources:
    derived_from: cloudify.nodes.Root
    properties:
      kind: {type: string}
      count: {type: integer}
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: provision.sh
          executor: central_deployment_agent
          max_retries: 0
          inputs:
            action: {default: create}
            ledger: {default: {get_input: ledger}}
            kind: {default: {get_property: [SELF, kind]}}
            count: {default: {get_property: [SELF, count]}}
        delete:
          implementation: provision.sh
          executor: central_deployment_agent
          max_retries: 0
          inputs:
            action: {default: delete}
            ledger: {default: {get_input: ledger}}
            kind: {default: {get_property: [SELF, kind]}}

# The operation of `server` starts while that of `network` runs, possibly after the execution has changed its owner.
node_templates:
  network:
    type: Resources
    properties: {kind: network, count: {get_input: networks}}
  volume:
    type: Resources
    properties: {kind: volume, count: {get_input: volumes}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: provision.py
          executor: central_deployment_agent
          max_retries: 0
          inputs: {action: create, ledger: {get_input: ledger}, kind: volume, count: {get_input: volumes}}
  server:
    type: Resources
    properties: {kind: server, count: {get_input: servers}}
    relationships:
      - {type: cloudify.relationships.depends_on, target: volume}
