//! Every parameter of every built-in workflow can be set through the Run form.

use serde_json::{Map, Value, json};

use super::estate::Estate;

/// Sets the controls of one parameter. A list is a group of checkboxes or a text area.
const FILL: &str = "const form = document.querySelector('main form');
    for (const [name, value] of Object.entries(JSON.parse(given))) {
        const boxes = [...form.querySelectorAll(`[type=checkbox][name='input.${name}[]']`)];
        boxes.forEach((box) => { box.checked = value.includes(box.value); });
        const field = document.getElementById(`input.${name}`);
        if (field?.type === 'checkbox') field.checked = value;
        else if (!boxes.length) field.value = typeof value === 'string' ? value : JSON.stringify(value);
    }";

/// Returns a value that differs from the parameter's default.
fn sample(name: &str, schema: &Value, instances: &[String]) -> Value {
    match (name, &schema["default"]) {
        ("node_ids", _) => json!(["app_host"]),
        ("type_names", _) => json!(["shop.Host"]),
        ("node_instance_ids" | "include_instances", _) => json!([instances[0]]),
        ("exclude_instances", _) => json!([instances[1]]),
        ("node_instance_id", _) => json!(instances[0]),
        ("scalable_entity_name", _) => json!("app_host"),
        ("delta", _) => json!(-1),
        ("operation", _) => json!("cloudify.interfaces.lifecycle.start"),
        ("allow_kwargs_override", _) => json!(true),
        ("install_methods", _) => json!(["remote"]),
        (_, Value::Bool(default)) => json!(!default),
        (_, Value::Number(_)) => json!(7),
        (_, Value::String(_)) => json!("it's text"),
        (_, Value::Object(_)) => json!({"key": [1]}),
        _ => panic!("the parameter {name} needs a sample"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_parameter_of_every_built_in_workflow_reaches_the_execution() {
    let estate = Estate::start().await;
    estate.create("eu", json!({})).await;
    let instances = estate.api.column("/node-instances?node_id=app_host", "id").await;
    let deployment = estate.api.get("/deployments/eu").await;
    let workflows = deployment["workflows"].as_array().unwrap();
    assert!(workflows.len() >= 15);
    for workflow in workflows {
        let name = workflow["name"].as_str().unwrap();
        let declared = workflow["parameters"].as_object().into_iter().flatten();
        let values: Map<_, _> = declared
            .map(|(key, schema)| (key.clone(), sample(key, schema, &instances)))
            .collect();
        let browser = estate.open(&format!("/deployments/eu/run?workflow={name}"));
        browser.evaluate(FILL, &json!(values).to_string());
        // A start time in the future stores the execution without running it.
        browser.evaluate("document.querySelector('[name=at]').value = '2099-01-01T00:00';", "");
        browser.evaluate("document.querySelector('[name=dry_run]').checked = true;", "");
        browser.evaluate("document.querySelector('main form').requestSubmit();", "");
        browser.wait_for_text(".head", "(dry run)");
        let execution = estate
            .api
            .list(&format!("/executions?workflow_id={name}"))
            .await
            .remove(0);
        for (key, value) in &values {
            assert_eq!(execution["parameters"][key], *value, "{name}: {key}");
        }
    }
}
