//! Blueprint scripts use everything that `ctx` offers against the real API, both in Python with Cloudify's unmodified
//! libraries and in the shell.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, install, upload, wait_for};
use serde_json::{Value, json};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml, parts--blueprint:parts]
resource_tags: {made_by: {get_sys: [deployment, id]}}
node_types:
  thing:
    derived_from: cloudify.nodes.Root
    properties:
      port: {default: 80}
      other: {default: ''}
node_templates:
  base:
    type: thing
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: base.py, inputs: {greeting: hello}}
        configure:
          implementation: script.script_runner.tasks.run
          executor: central_deployment_agent
          inputs:
            script_source: |
              from cloudify import ctx
              if ctx.operation.retry_number == 0:
                  ctx.operation.retry('once more', retry_after=0.1)
              else:
                  ctx.instance.runtime_properties['attempts'] = ctx.operation.retry_number + 1
  shell:
    type: thing
    relationships: [{type: cloudify.relationships.connected_to, target: base}]
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: shell.sh, executor: central_deployment_agent, max_retries: 0}
  top:
    type: thing
    properties: {other: {get_property: [base, port]}}
    relationships:
      - type: cloudify.relationships.connected_to
        target: base
        source_interfaces:
          cloudify.interfaces.relationship_lifecycle:
            establish: {implementation: connect.py}
";

/// A blueprint that `BLUEPRINT` imports, with its own script.
const PARTS: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
node_templates:
  part:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: scripts/part.sh, executor: central_deployment_agent, max_retries: 0}
";

const SHELL: &str = r#"#!/bin/bash -e
keep() { ctx instance runtime-properties "$@"; }
keep port "$(ctx instance relationships | grep -o "'port': 80" | head -n 1)"
keep capabilities "$(ctx -j capabilities | grep -o '"greeting": "hello"')"
keep rendered "$(ctx get-resource-and-render sign.txt '@{"template_variables": {"who": "you"}}')"
keep uploaded "$(ctx get-resource state.txt)"
cd "$(ctx plugin workdir)"
echo own > own.txt
ctx upload-deployment-file folder/own.txt "$PWD/own.txt"
keep own "$(ctx get-deployment-resource folder/own.txt)"
keep folder "$(cat "$(ctx download-directory folder)"/*)"
ctx delete-deployment-file folder/own.txt
if ctx get-deployment-resource folder/own.txt; then false; fi
keep attempt "$(ctx get-operation | grep -o "'state': '[a-z]*'")"
keep workflow "$(ctx -j get-execution | grep -o '"workflow_id": "install"')"
keep managers "$(ctx get-managers | grep -c node1)"
keep tenant "$(ctx tenant name)"
keep retries "$(ctx bootstrap-context workflows.task_retries)"
keep creator "$(ctx deployment creator) $(ctx execution-creator-username) $(ctx deployment display-name)"
ctx instance update
ctx instance refresh
"#;

const BASE: &str = r#"
import os
from cloudify import ctx
from cloudify.state import ctx_parameters
from cloudify.exceptions import HttpException

ctx.logger.info('a line of %s', ctx.instance.id)
ctx.send_event('an event')
seen = ctx.instance.runtime_properties
seen['greeting'] = ctx_parameters['greeting']
seen['port'] = ctx.node.properties['port']
seen['hierarchy'] = ctx.node.type_hierarchy
seen['resource'] = ctx.get_resource('data.txt').decode()
seen['rendered'] = ctx.get_resource_and_render('data.txt', {'name': 'you'}).decode()
with open(ctx.download_resource('data.txt')) as file:
    seen['downloaded'] = file.read()
try:
    ctx.get_resource('nothing.txt')
except HttpException as error:
    seen['missing'] = error.code
seen['retries'] = ctx.bootstrap_context._bootstrap_context['workflows']['task_retries']
seen['managers'] = len(ctx.get_managers())
seen['brokers'] = len(ctx.get_brokers())
seen['tenant'] = ctx.tenant['name']
seen['tag'] = ctx.deployment.resource_tags['made_by']
seen['owner'] = ctx.deployment.creator
seen['execution'] = ctx.get_execution().workflow_id
seen['variable'] = os.environ['GREETING']
ctx.instance.update()
ctx.instance.runtime_properties['later'] = True
with open(os.path.join(ctx.plugin.workdir, 'state'), 'w') as file:
    file.write('kept')
ctx.upload_deployment_file('state.txt', file.name)
seen = ctx.get_resource('state.txt').decode()
ctx.instance.runtime_properties['uploaded'] = seen
"#;

const CONNECT: &str = "
from cloudify import ctx
ctx.source.instance.runtime_properties['target'] = ctx.target.instance.runtime_properties['greeting']
ctx.source.instance.runtime_properties['other'] = ctx.source.node.properties['other']
ctx.target.instance.runtime_properties['source'] = ctx.source.node.name
";

#[tokio::test(flavor = "multi_thread")]
async fn scripts_can_use_the_entire_ctx_api() {
    let config = json!({"operations": {"environment": {"GREETING": "from the configuration"}}});
    let test = TestCluster::standalone_with(config.as_object().unwrap().clone()).await;
    let client = test.client(1);
    let files = BTreeMap::from([
        ("blueprint.yaml", BLUEPRINT.to_owned()),
        ("base.py", BASE.to_owned()),
        ("connect.py", CONNECT.to_owned()),
        ("data.txt", "for {{name}}".to_owned()),
        ("shell.sh", SHELL.to_owned()),
        ("folder/theirs.txt", "theirs ".to_owned()),
        (
            "sign.txt",
            "{{ ctx.node.name }} of {{ ctx.deployment.id }} for {{ who }}".to_owned(),
        ),
    ]);
    let parts = BTreeMap::from([
        ("blueprint.yaml", PARTS.to_owned()),
        (
            "scripts/part.sh",
            "#!/bin/sh\nctx logger info 'a script of an imported blueprint'\n".to_owned(),
        ),
    ]);
    upload(&client, "parts", &parts).await.unwrap();
    upload(&client, "bp", &files).await.unwrap();
    let execution = install(&client, "bp", "dep").await.unwrap();
    let get = async |path: &str| call(&client, "GET", path, Value::Null).await.unwrap();
    let path = format!("/api/v3.1/executions/{execution}");
    let ended = wait_for("the install to end", Duration::from_secs(90), || async {
        let execution = get(&path).await;
        (!execution["ended_at"].is_null()).then_some(execution)
    })
    .await;
    let events = get(&format!(
        "/api/v3.1/events?execution_id={execution}&_sort=reported_timestamp"
    ))
    .await;
    let messages: Vec<&str> = events["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|event| event["message"].as_str().unwrap())
        .collect();
    if ended["status"] != "terminated" {
        test.fail(&format!("{}: {}", ended["status"], messages.join("\n")));
    }
    let instances = get("/api/v3.1/node-instances?deployment_id=dep").await;
    let properties = |node: &str| {
        let mut items = instances["items"].as_array().unwrap().iter();
        items.find(|instance| instance["node_id"] == node).unwrap()["runtime_properties"].clone()
    };
    let base = properties("base");
    let top = properties("top");
    for (name, expected) in [
        ("greeting", "hello"),
        ("resource", "for {{name}}"),
        ("rendered", "for you"),
        ("downloaded", "for {{name}}"),
        ("tenant", "default_tenant"),
        ("tag", "dep"),
        ("owner", "admin"),
        ("execution", "install"),
        ("variable", "from the configuration"),
        ("uploaded", "kept"),
        ("source", "top"),
    ] {
        assert_eq!(base[name], expected, "{name} of {base:#}");
    }
    let shell = properties("shell");
    for (name, expected) in [
        ("port", "'port': 80"),
        ("capabilities", "\"greeting\": \"hello\""),
        ("rendered", "shell of dep for you"),
        ("uploaded", "kept"),
        ("own", "own"),
        ("folder", "own\ntheirs "),
        ("attempt", "'state': 'started'"),
        ("workflow", "\"workflow_id\": \"install\""),
        ("managers", "1"),
        ("tenant", "default_tenant"),
        ("retries", "60"),
        ("creator", "admin admin dep"),
    ] {
        assert_eq!(shell[name], expected, "{name} of {shell:#}");
    }
    assert!(messages.contains(&"a script of an imported blueprint"), "{messages:?}");
    assert_eq!((&base["port"], &base["missing"]), (&80.into(), &404.into()));
    assert_eq!((&base["retries"], &base["attempts"]), (&60.into(), &2.into()));
    assert_eq!((&base["managers"], &base["brokers"]), (&1.into(), &1.into()));
    assert_eq!((&top["target"], &top["other"]), (&"hello".into(), &80.into()));
    assert!(
        messages.iter().any(|line| line.starts_with("a line of base_")),
        "{messages:?}"
    );
    assert!(messages.contains(&"an event"), "{messages:?}");
}
