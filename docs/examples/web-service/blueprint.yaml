tosca_definitions_version: cloudify_dsl_1_5
description: A database, several application servers, and a load balancer in front of them.

imports:
  - cloudify/types/types.yaml

inputs:
  domain:
    type: string
    description: The name under which users reach the service.
    constraints:
      - pattern: '[a-z0-9.-]+$'
  release:
    type: string
    default: v1
  servers:
    type: integer
    default: 2
    constraints:
      - in_range: [1, 5]

node_types:
  example.Database:
    derived_from: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: scripts/create-database.sh

  example.Server:
    derived_from: cloudify.nodes.Root
    properties:
      release: { type: string }
    interfaces:
      cloudify.interfaces.lifecycle:
        configure: &deploy
          implementation: scripts/deploy-release.sh
          inputs:
            database_address: { default: { get_attribute: [database, address] } }
            database_password: { default: { get_secret: database_password } }
        update: *deploy

relationships:
  example.balanced_by:
    derived_from: cloudify.relationships.connected_to
    source_interfaces:
      cloudify.interfaces.relationship_lifecycle:
        establish: scripts/add-backend.sh
        unlink: scripts/remove-backend.sh

node_templates:
  database:
    type: example.Database

  balancer:
    type: cloudify.nodes.Root

  server:
    type: example.Server
    properties:
      release: { get_input: release }
    capabilities:
      scalable:
        properties:
          default_instances: { get_input: servers }
          max_instances: 5
    relationships:
      - { type: cloudify.relationships.connected_to, target: database }
      - { type: example.balanced_by, target: balancer }

capabilities:
  url:
    value: { concat: ['https://', { get_input: domain }, /] }
  releases:
    value: { get_attributes_list: [server, running_release] }
