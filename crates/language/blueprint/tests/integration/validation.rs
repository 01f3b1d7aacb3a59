//! Tests of likely mistakes, and of validation without the imported plugins.

use conclave_blueprint::deployment::reject_decimal_inputs;
use conclave_blueprint::{
    Diagnostic, DirectoryResolver, OfflineValidation, Value, parse, validate, validate_leniently, validate_offline,
};
use serde_json::json;

const PLUGIN_IMPORT: &str = ", 'plugin:cloud'";

fn with_blueprint<T>(imports: &str, body: &str, read: impl FnOnce(&str, &DirectoryResolver) -> T) -> T {
    let dir = tempfile::tempdir().unwrap();
    let text =
        format!("tosca_definitions_version: cloudify_dsl_1_5\nimports: [cloudify/types/types.yaml{imports}]\n{body}");
    std::fs::write(dir.path().join("blueprint.yaml"), text).unwrap();
    std::fs::write(dir.path().join("go.sh"), "").unwrap();
    read("blueprint.yaml", &DirectoryResolver::new(dir.path()))
}

/// Asserts that the lines which end in `# error` and `# warning` are exactly those that get one.
fn assert_marked_lines(imports: &str, body: &str) -> OfflineValidation {
    let validation = with_blueprint(imports, body, |main, resolver| validate_offline(main, resolver));
    for (mark, found) in [("# error", &validation.errors), ("# warning", &validation.warnings)] {
        let expected: Vec<&str> = body.lines().filter(|line| line.ends_with(mark)).collect();
        let mut found: Vec<&Diagnostic> = found.iter().collect();
        found.sort_by_key(|diagnostic| diagnostic.line);
        let lines: Vec<&str> = found.iter().map(|diagnostic| &*diagnostic.source_line).collect();
        assert_eq!(lines, expected, "{found:#?}");
    }
    validation
}

fn suggestions(validation: &OfflineValidation) -> Vec<&str> {
    let warnings = validation.warnings.iter();
    warnings.filter_map(|warning| warning.suggestion.as_deref()).collect()
}

#[test]
fn operations_that_no_workflow_runs_cause_warnings() {
    let body = "
node_types:
  Database:
    derived_from: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        backup: go.sh # warning
        check_drift: go.sh
node_templates:
  host: {type: cloudify.nodes.Root}
  db:
    type: Database
    interfaces:
      cloudify.interfaces.lifecycle:
        creat: go.sh # warning
        check_status: go.sh # warning
        backup: go.sh
      cloudify.interface.validation: {check_status: go.sh} # warning
      cloudify.interfaces.lifecyle: {start: go.sh} # warning
      cloudify.interfaces.test: {get_status: go.sh}
      orders.lifecycle: {flush: go.sh}
    relationships:
      - type: cloudify.relationships.connected_to
        target: host
        source_interfaces: {cloudify.interfaces.lifecycle: {establish: go.sh}} # warning
        target_interfaces: {cloudify.interfaces.relationship_lifecycle: {establish: go.sh}}
";
    let expected = [
        "create",
        "cloudify.interfaces.validation.check_status",
        "cloudify.interfaces.validation",
        "cloudify.interfaces.lifecycle",
        "cloudify.interfaces.relationship_lifecycle",
    ];
    assert_eq!(suggestions(&assert_marked_lines("", body)), expected);
}

#[test]
fn near_misses_of_functions_cause_warnings() {
    let body = "
inputs:
  x: {default: {get_secert: a}} # warning
outputs:
  a: {value: [{get_inptu: x}]} # warning
  b: {value: {get_input:x}} # warning
  c: {value: {get-input: x}} # warning
  d: {value: {conact: [x, y]}} # warning
  e: {value: {get_input: x, default: 1}} # warning
  f: {value: get_input:x} # warning
  g: {value: {contact: [me]}}
  h: {value: {string_lower: X}}
  i: {value: {get_info: 1, x: 2}}
  j: {value: {get_input: x, type: string}, description: 'get_input: is a function'}
";
    let expected = [
        "get_secret",
        "get_input",
        "{get_input: x}",
        "get_input",
        "concat",
        "{get_input: x}",
    ];
    assert_eq!(suggestions(&assert_marked_lines("", body)), expected);
}

const STRINGS: &str = "
dsl_definitions:
  shared: &shared 2.50 # error
data_types:
  Release:
    properties:
      tag: {type: string, default: 1.10} # error
      weight: {type: float, default: 1.10}
inputs:
  mode: {type: string, default: 0644} # error
  country: {type: string, default: NO} # error
  api: {type: list, item_type: string, default: [2024-01-01]} # error
  zones: {type: list, item_type: string, default: [a, 1.20]} # error
  release: {type: Release, default: {tag: 1.30}} # error
  read_as_string: {default: 1.40} # error
  read_as_number: {default: 1.40}
  same: {type: string, default: 1.5} # warning
  port: {type: string, default: 80}
  flag: {type: string, default: True}
  quoted: {type: string, default: '1.10'}
  tagged: {type: string, default: !!str 1.10}
node_types:
  Base:
    derived_from: cloudify.nodes.Root
    properties: {version: {type: string}, release: {type: Release}, any: {default: 1.10}}
    interfaces: {app: {run: {implementation: go.sh, inputs: {version: {type: string, default: a}}}}}
  App: {derived_from: Base}
node_templates:
  a: {type: App, properties: {version: *shared, release: {tag: *shared}}}
  b: {type: App, properties: {version: {get_input: read_as_string}, any: {get_input: read_as_number}}}
  c:
    type: App
    properties: {version: {concat: [v, 1.60, 2]}} # error
    interfaces: {app: {run: {inputs: {version: 1.70, other: 1.70}}}} # error
";

#[test]
fn a_string_that_would_lose_its_text_is_an_error() {
    assert_marked_lines("", STRINGS);
}

#[test]
fn stored_blueprints_and_components_keep_the_values_that_validation_rejects() {
    with_blueprint("", STRINGS, |main, resolver| {
        let errors = validate(main, resolver).plan.unwrap_err().0;
        let lenient = validate_leniently(main, resolver);
        assert!(errors.iter().all(|error| lenient.warnings.contains(error)));
        assert_eq!(lenient.plan.unwrap(), parse(main, resolver).unwrap());
    });
}

#[test]
fn a_given_decimal_is_rejected_wherever_it_reaches_a_string() {
    let body = "
data_types:
  Release: {properties: {tag: {type: string}, weight: {type: float}}}
inputs:
  version: {type: string}
  zones: {type: list, item_type: string}
  release: {type: Release}
  engine: {type: string, constraints: [{valid_values: [5.7, '8.10']}]}
  any: {}
";
    let plan = with_blueprint("", body, |main, resolver| parse(main, resolver)).unwrap();
    let rejected_path = |inputs: serde_json::Value| {
        let outcome = reject_decimal_inputs(&plan, Value::from(inputs).as_map().unwrap());
        outcome.err().map(|error| error.path)
    };
    for (inputs, path) in [
        (json!({"version": 1.1}), "inputs.version"),
        (json!({"zones": ["a", 2.0]}), "inputs.zones[1]"),
        (json!({"release": {"tag": 1.1}}), "inputs.release.tag"),
        (json!({"engine": 8.1}), "inputs.engine"),
    ] {
        assert_eq!(rejected_path(inputs).as_deref(), Some(path));
    }
    let allowed = json!({"version": 8, "zones": ["1.10"], "release": {"weight": 1.1}, "engine": 5.7, "any": 1.1});
    assert_eq!(rejected_path(allowed), None);
}

#[test]
fn the_uses_of_a_missing_plugin_are_assumed_to_be_valid() {
    let body = "
data_types:
  Login: {derived_from: cloud.Credentials}
inputs:
  login: {type: Login, default: {user: a}}
node_types:
  Web:
    derived_from: cloud.Server
    properties: {limits: {type: cloud.Limits}}
  Job:
    derived_from: cloudify.nodes.Root
    properties: {limits: {type: cloud.Limits}}
relationships:
  runs_on: {derived_from: cloud.attached_to}
workflows: {backup: cloud.workflows.backup}
node_templates:
  web:
    type: Web
    properties: {size: {get_input: login}}
    interfaces: {cloudify.interfaces.lifecycle: {resize: {inputs: {size: {get_property: [SELF, image]}}}}}
  job:
    type: Job
    interfaces: {cloudify.interfaces.lifecycle: {create: {implementation: cloud.tasks.run, executor: host_agent}}}
    relationships: [{type: runs_on, target: web, properties: {slot: 1}}]
outputs:
  memory: {value: {get_property: [job, limits, memory]}}
";
    let validation = assert_marked_lines(PLUGIN_IMPORT, body);
    assert_eq!(validation.missing_plugins, ["cloud"]);
    let notes = format!("{:?}", validation.notes);
    for name in [
        "cloud",
        "cloud.Credentials",
        "cloud.Server",
        "cloud.Limits",
        "cloud.attached_to",
    ] {
        assert!(notes.contains(&format!("'{name}'")), "{name}: {notes}");
    }
    let upload = with_blueprint(PLUGIN_IMPORT, body, |main, resolver| validate(main, resolver));
    assert!(upload.plan.unwrap_err().to_string().contains("Plugin cloud not found"));
}

#[test]
fn a_missing_plugin_hides_no_mistake_that_is_independent_of_it() {
    let body = "
node_types:
  Web: {derived_from: cloud.Server, properties: {port: {type: integer}}}
node_templates:
  typo: {type: cloudify.nodes.Rooot} # warning
  plain: {type: cloudify.nodes.Root, properties: {size: 1}} # error
  web:
    type: Web
    properties:
      port: http # error
      size: {get_input: undeclared} # error
    interfaces:
      cloudify.interfaces.lifecycle:
        creat: go.sh # warning
        start: scripts/missing.sh # error
        stop: {inputs: {host: {get_attribute: [nobody, ip]}}} # error
    relationships:
      - {type: cloud.attached_to, target: nothing} # error
";
    assert_marked_lines(PLUGIN_IMPORT, body);
    let body = "
node_templates: {plain: {type: cloudify.nodes.Root}}
outputs: {size: {value: {get_property: [plain, size]}}} # error
";
    assert_marked_lines(PLUGIN_IMPORT, body);
}
