tosca_definitions_version: cloudify_dsl_1_5

imports:
  - cloudify/types/types.yaml

node_types:
  shop.Service:
    derived_from: cloudify.nodes.Root
    properties:
      port: { type: integer }
    interfaces:
      cloudify.interfaces.lifecycle:
        start:
          implementation: start.sh
          executor: central_deployment_agent

node_templates:
  database:
    type: shop.Service
    properties: { port: 5432 }

  web:
    type: shop.Service
    properties: { port: 8080 }
    relationships:
      - { type: cloudify.relationships.connected_to, target: database }

outputs:
  address:
    value: { get_attribute: [web, address] }
