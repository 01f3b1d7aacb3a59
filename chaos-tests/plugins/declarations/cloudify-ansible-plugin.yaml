# Declares the names of Cloudify's Ansible plugin that the manual uses, for machines without CONCLAVE_CORPUS.
plugins:
  ansible: {executor: central_deployment_agent, package_name: cloudify-ansible-plugin}
node_types:
  cloudify.nodes.ansible.Executor:
    derived_from: cloudify.nodes.Root
    properties:
      playbook_path: {type: string}
      additional_playbook_files: {type: list}
      sources: {}
      run_data: {}
      ansible_external_venv: {type: string}
