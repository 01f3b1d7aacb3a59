tosca_definitions_version: cloudify_dsl_1_3
description: Every way in which an operation can end badly, one a node. They do not depend on each other, so that all of them are run.

imports:
  - cloudify/types/types.yaml
  - plugin:conclave-test-plugin

node_templates:
  final:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.errors.final}}

  http:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.errors.http}}

  recovers:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.errors.recovers}}

  retries:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: test.conclave_test_plugin.errors.retries, max_retries: 5}

  retries_too_often:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: test.conclave_test_plugin.errors.retries, max_retries: 1}

  gives_up:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: test.conclave_test_plugin.errors.gives_up, max_retries: 1, retry_interval: 0.1}

  leaves:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: test.conclave_test_plugin.errors.leaves, max_retries: 1, retry_interval: 0.1}

  returns_no_json:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.errors.returns_no_json}}

  is_missing:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.errors.nowhere}}

  has_no_module:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.nothing.at_all}}

  takes_no_inputs:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: test.conclave_test_plugin.errors.takes_no_inputs
          max_retries: 1
          retry_interval: 0.1
          inputs: {colour: green}

  takes_too_long:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: test.conclave_test_plugin.errors.sleeps_at_first, timeout: 2}

  takes_too_long_once:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: test.conclave_test_plugin.errors.sleeps_at_first
          timeout: 2
          timeout_recoverable: true
          retry_interval: 0.1

  is_killed:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.errors.is_killed}}

  has_no_script:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: script.script_runner.tasks.run
          executor: central_deployment_agent
          inputs: {script_path: nowhere.sh}

  waits_for_final:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: test.conclave_test_plugin.errors.recovers}}
    relationships: [{type: cloudify.relationships.depends_on, target: final}]
