//! End-to-end tests of the example blueprint, from YAML to instances, and of the errors for invalid blueprints.

use std::path::PathBuf;

use conclave_blueprint::deployment::{DeploymentPlan, DeploymentRequest, NoManagerLookup, deployment_plan};
use conclave_blueprint::plan::Node;
use conclave_blueprint::{BlueprintError, Diagnostic, DirectoryResolver, ErrorClass, Plan, Value, parse};

use crate::support::ids::SequentialIds;
use serde_json::json;

fn example() -> PathBuf {
    // The variable is read at run time, because checkouts that share a target directory also share this test binary.
    PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../../docs/examples/hello-world")
}

fn plan() -> Plan {
    parse("blueprint.yaml", &DirectoryResolver::new(&example())).unwrap()
}

fn deploy(inputs: serde_json::Value) -> Result<DeploymentPlan, BlueprintError> {
    let inputs = Value::from(inputs).as_map().cloned().unwrap();
    let request = DeploymentRequest {
        inputs,
        ..DeploymentRequest::default()
    };
    deployment_plan(&plan(), &request, &NoManagerLookup, &mut SequentialIds::default())
}

fn errors_of(text: &str) -> Vec<Diagnostic> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
    parse("blueprint.yaml", &DirectoryResolver::new(dir.path()))
        .unwrap_err()
        .0
}

#[test]
fn example_parses_into_nodes_with_operations() {
    let plan = plan();
    let page = plan.node("page").unwrap();
    let start = page.operations.get("cloudify.interfaces.lifecycle.start").unwrap();
    assert_eq!(
        (&*start.plugin, &*start.operation),
        ("script", "script_runner.tasks.run")
    );
    assert_eq!(start.inputs.get("script_path"), Some(&"scripts/page_start.sh".into()));
    let hierarchy: Vec<&str> = page.type_hierarchy.iter().map(|name| &**name).collect();
    assert_eq!(hierarchy, ["cloudify.nodes.Root", "hello.nodes.Page"]);
    let preconfigure = page.relationships[0].source_operations.get("preconfigure").unwrap();
    assert_eq!(preconfigure.executor, "central_deployment_agent".into());
    let install = plan.workflows.get("install").unwrap();
    assert_eq!(
        install.get("operation"),
        Some(&"cloudify.plugins.workflows.install".into())
    );
}

#[test]
fn inputs_and_properties_are_evaluated_and_attributes_are_deferred() {
    let deployment = deploy(json!({"visitor": "reader"})).unwrap();
    let node = |name: &str| -> Node { deployment.plan.node(name).cloned().unwrap() };
    assert_eq!(node("page").properties.get("text"), Some(&"Hello, reader!".into()));
    let dir = node("folder");
    let create = dir.operations.get("cloudify.interfaces.lifecycle.create").unwrap();
    assert_eq!(create.inputs.get("path"), Some(&"/tmp/conclave-hello-world".into()));
    assert!(!create.has_intrinsic_functions);
    let output = |name: &str| {
        deployment
            .plan
            .outputs
            .get(name)
            .and_then(|output| output.get("value"))
            .cloned()
    };
    assert_eq!(output("page"), Some(json!({"get_attribute": ["page", "file"]}).into()));
    assert_eq!(output("text"), Some("Hello, reader!".into()));
    let of = |name: &str| {
        deployment
            .instances
            .iter()
            .find(|instance| &*instance.node_id == name)
            .unwrap()
    };
    assert_eq!(of("page").relationships[0].target_id, of("folder").id);
}

#[test]
fn unknown_input_is_rejected() {
    let error = deploy(json!({"vistor": "x"})).unwrap_err();
    assert_eq!(error.class, ErrorClass::UnknownInput);
    assert!(error.message.contains("vistor"), "{error}");
}

#[test]
fn every_error_is_reported_with_its_line() {
    let errors = errors_of(
        "\
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  a:
    type: cloudify.nodes.Rot
  b:
    type: cloudify.nodes.Root
    properties: {colour: red}
    relationships:
      - {type: cloudify.relationships.depends_on, target: c}
",
    );
    let found: Vec<_> = errors.iter().map(|error| (error.code, error.line)).collect();
    assert_eq!(found, [(Some(7), 5), (Some(106), 8), (Some(25), 10)]);
    assert_eq!(errors[0].suggestion.as_deref(), Some("cloudify.nodes.Root"));
}

#[test]
fn invalid_yaml_and_unresolved_references_report_their_error_codes() {
    let yaml = errors_of("tosca_definitions_version: cloudify_dsl_1_3\nnode_templates: {a: [}\n");
    assert_eq!((yaml[0].code, yaml[0].line), (Some(-1), 2));
    let import =
        errors_of("tosca_definitions_version: cloudify_dsl_1_3\nimports:\n  - missing.yaml\n  - ../../etc/passwd\n");
    assert_eq!((import[0].code, import[0].line, import.len()), (Some(13), 3, 2));
    assert!(import[0].message.contains("missing.yaml"));
    assert_eq!(errors_of("inputs: {}\n")[0].code, Some(27));
    assert_eq!(
        errors_of("tosca_definitions_version: cloudify_dsl_9_9\n")[0].code,
        Some(29)
    );
    let script = errors_of(
        "\
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  a:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: scripts/none.sh
",
    );
    assert_eq!(script[0].code, Some(10));
    let input = errors_of(
        "\
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
inputs: {size: {}}
outputs: {o: {value: {get_input: sise}}}
",
    );
    assert_eq!((input[0].class, input[0].line), (ErrorClass::UnknownInput, 4));
    assert_eq!(input[0].suggestion.as_deref(), Some("size"));
}

#[test]
fn contained_instance_count_is_multiplied_by_the_container_count() {
    let dir = tempfile::tempdir().unwrap();
    let text = "\
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  app:
    type: cloudify.nodes.SoftwareComponent
    instances: {deploy: 2}
    relationships:
      - {type: cloudify.relationships.contained_in, target: vm}
      - {type: cloudify.relationships.connected_to, target: db}
  vm:
    type: cloudify.nodes.Compute
    instances: {deploy: 3}
  db:
    type: cloudify.nodes.Database
    instances: {deploy: 2}
";
    std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
    let plan = parse("blueprint.yaml", &DirectoryResolver::new(dir.path())).unwrap();
    let request = DeploymentRequest::default();
    let deployment = deployment_plan(&plan, &request, &NoManagerLookup, &mut SequentialIds::default()).unwrap();
    let of = |name: &str| {
        let instances = deployment.instances.iter();
        instances
            .filter(|instance| &*instance.node_id == name)
            .collect::<Vec<_>>()
    };
    assert_eq!((of("vm").len(), of("app").len(), of("db").len()), (3, 6, 2));
    for app in of("app") {
        assert_eq!(
            app.relationships.len(),
            3,
            "expected relationships to the host and to both databases"
        );
        assert_eq!(app.host_id.as_ref(), Some(&app.relationships[0].target_id));
    }
}

#[test]
fn a_no_break_space_in_place_of_any_space_is_named() {
    let valid = "tosca_definitions_version: cloudify_dsl_1_5\nimports:\n  - cloudify/types/types.yaml\n\
                 node_templates:\n  web:\n    type: cloudify.nodes.Root\n";
    for (offset, _) in valid.match_indices(' ') {
        // At this position, the character is a valid start of the node's name.
        if valid[offset..].starts_with(" web") {
            continue;
        }
        let mut text = valid.to_owned();
        text.replace_range(offset..=offset, "\u{a0}");
        let message = errors_of(&text).remove(0).message;
        assert_eq!(message.matches("no-break space").count(), 1, "{text:?}: {message}");
    }
}
