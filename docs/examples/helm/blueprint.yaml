tosca_definitions_version: cloudify_dsl_1_5
description: Installs a Helm chart. See docs/applications/plugins.md#helm.

imports:
  - cloudify/types/types.yaml
  - plugin:cloudify-helm-plugin

inputs:
  greeting:
    type: string
    default: hello

node_templates:
  helm:
    type: cloudify.nodes.helm.Binary
    properties:
      helm_config:
        executable_path: /usr/local/bin/helm
      use_existing_resource: true

  release:
    type: cloudify.nodes.helm.Release
    properties:
      client_config:
        configuration:
          file_content: {get_secret: kubeconfig}
      resource_config:
        name: greeter
        chart: greeter-1.0.0.tgz
        set_values:
          - {name: greeting, value: {get_input: greeting}}
    interfaces:
      cloudify.interfaces.lifecycle:
        # The plugin maps no `update`. In an update, this function runs `helm upgrade`.
        update: helm.cloudify_helm.tasks.install_release
    relationships:
      - type: cloudify.helm.relationships.run_on_host
        target: helm
