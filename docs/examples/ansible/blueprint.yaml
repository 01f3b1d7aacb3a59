tosca_definitions_version: cloudify_dsl_1_5
description: Runs an Ansible playbook. See docs/applications/plugins.md#ansible.

imports:
  - cloudify/types/types.yaml
  - plugin:cloudify-ansible-plugin

inputs:
  greeting:
    type: string
    default: hello

dsl_definitions:
  run: &run
    playbook_path: site.yaml
    # The plugin needs at least one entry here in an update.
    additional_playbook_files: [inventory.ini]
    sources: inventory.ini
    run_data:
      greeting: {get_input: greeting}
      state: present

node_templates:
  page:
    type: cloudify.nodes.ansible.Executor
    properties:
      <<: *run
      ansible_external_venv: /opt/ansible
    interfaces:
      cloudify.interfaces.lifecycle:
        # The plugin maps neither of these operations.
        update:
          implementation: ansible.cloudify_ansible.tasks.run
          inputs: *run
        stop:
          implementation: ansible.cloudify_ansible.tasks.run
          inputs:
            <<: *run
            run_data: {state: absent}
