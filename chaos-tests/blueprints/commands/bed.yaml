inputs: {depth: {default: 17}}
outputs: {depth: {value: {get_input: depth}}}
capabilities: {depth: {value: {get_input: depth}}}
groups: {rows: {members: [bed]}}
node_templates:
  bed:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: "#!/bin/sh\necho digging", executor: central_deployment_agent}
      bad:
        fail: {implementation: "#!/bin/sh\nfalse", executor: central_deployment_agent}
workflows:
  harvest:
    mapping: harvest.py
    availability_rules: {node_instances_active: [all]}
