tosca_definitions_version: cloudify_dsl_1_5
imports: [types.yaml]

# The operation of `server` starts while that of `network` runs, possibly after the execution has changed its owner.
node_templates:
  network:
    type: Resources
    properties: {count: {get_input: size}}
  volume:
    type: PythonResources
    properties: {count: 2}
  server:
    type: Resources
    properties: {image: {get_input: image}}
    relationships:
      - {type: cloudify.relationships.depends_on, target: volume}
