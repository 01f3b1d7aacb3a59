tosca_definitions_version: cloudify_dsl_1_5
description: Creates a Kubernetes resource. See docs/applications/plugins.md#kubernetes.

imports:
  - cloudify/types/types.yaml
  - plugin:cloudify-kubernetes-plugin

inputs:
  greeting:
    type: string
    default: hello

node_templates:
  settings:
    type: cloudify.nodes.kubernetes.resources.ConfigMap
    properties:
      client_config:
        configuration:
          file_content: {get_secret: kubeconfig}
      definition:
        apiVersion: v1
        kind: ConfigMap
        metadata:
          name: settings
        data:
          greeting: {get_input: greeting}
      options:
        namespace: default
