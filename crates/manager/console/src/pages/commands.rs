//! Shows the `cfy` and `curl` commands that are equivalent to a button.

use conclave_model::{CfyCommand, StartUpdate, Strictness, shell_quote};
use maud::{Markup, html};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use crate::api::ApiRequest;
use crate::components::copy_button;
use crate::form_data::FormData;
use crate::visitor::Visitor;

const DERIVE: &str = "derive";

/// Request patterns and their `cfy` commands. The first match wins. `*` is a path segment, `key=value` is a condition
/// on the body, and `$key` is a body field. `-OPTION=key` is an option that is present only if that field is set.
const CFY_COMMANDS: &[(&str, &str)] = &[
    (
        "POST /executions",
        "executions start $workflow_id -d $deployment_id -p=parameters --dry-run=dry_run --queue=queue --force=force \
         --schedule=scheduled_time",
    ),
    ("PATCH /secrets/*", "secrets update * -s $value"),
    ("POST /users/*", "users set-password * -p $password"),
    ("POST /maintenance/*", "maintenance-mode *"),
    (
        "PUT /tenants/user-groups",
        "tenants add-user-group $group_name -r $role -t $tenant_name",
    ),
    (
        "DELETE /tenants/user-groups",
        "tenants remove-user-group $group_name -t $tenant_name",
    ),
    ("DELETE /deployments/* force=true", "deployments delete * --force"),
    ("POST /executions/* action=force-cancel", "executions cancel * --force"),
    ("POST /executions/* action=kill", "executions cancel * --kill"),
    ("POST /executions/*", "executions $action *"),
    ("POST /execution-groups/*", "executions groups $action *"),
    (
        "PUT /deployments/*",
        "deployments create * -b $blueprint_id -i=inputs -n=display_name -s=site_name --labels=labels",
    ),
    ("GET /secrets/*", "secrets get *"),
    ("PUT /secrets/*", "secrets create * -s $value"),
    ("PUT /sites/*", "sites create * --location $location"),
    ("PUT /snapshots/*", "snapshots create *"),
    ("POST /snapshots/*/restore", "snapshots restore * --force"),
    ("DELETE /cluster/nodes/*", "cluster remove *"),
    ("PUT /log-bundles/*", "log-bundles create *"),
    (
        "PUT /execution-schedules/*",
        "deployments schedule create $deployment_id $workflow_id -n * -s $since -r $recurrence -p=parameters",
    ),
    (
        "PUT /execution-schedules/*",
        "deployments schedule create $deployment_id $workflow_id -n * -s $since -c $count -p=parameters",
    ),
    (
        "PATCH /execution-schedules/* enabled=true",
        "deployments schedule enable $deployment_id *",
    ),
    (
        "PATCH /execution-schedules/*",
        "deployments schedule disable $deployment_id *",
    ),
    (
        "DELETE /execution-schedules/*",
        "deployments schedule delete $deployment_id *",
    ),
    ("DELETE /deployment-groups/*", "deployments groups delete *"),
    ("PUT /users", "users create $username -p $password -r $role"),
    ("POST /users/active/*", "users $action *"),
    ("POST /users/unlock/*", "users unlock *"),
    ("POST /user-groups", "user-groups create $group_name"),
    (
        "PUT /user-groups/users",
        "user-groups add-user $username -g $group_name",
    ),
    (
        "DELETE /user-groups/users",
        "user-groups remove-user $username -g $group_name",
    ),
    (
        "PUT /tenants/users",
        "tenants add-user $username -r $role -t $tenant_name",
    ),
    (
        "PATCH /tenants/users",
        "tenants update-user $username -r $role -t $tenant_name",
    ),
    ("DELETE /tenants/users", "tenants remove-user $username -t $tenant_name"),
    ("POST /tenants/*", "tenants create *"),
    ("DELETE /*/*", "* delete *"),
];

/// The commands that act in a tenant.
const IN_TENANT: [&str; 6] = ["blueprints", "deployments", "executions", "plugins", "secrets", "sites"];

/// Returns the words for an option whose value is a field of the body.
fn option_words(option: &str, key: &str, body: &Value) -> Vec<String> {
    let with_value = |value: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        [option.to_owned(), shell_quote(&text)]
    };
    match &body[key] {
        Value::Bool(true) => vec![option.to_owned()],
        Value::Null | Value::Bool(false) => Vec::new(),
        Value::Array(labels) if key == "labels" && !labels.is_empty() => with_value(&label_list(labels).into()).into(),
        Value::Array(items) => items.iter().flat_map(with_value).collect(),
        value if *value == "" || value.as_object().is_some_and(Map::is_empty) => Vec::new(),
        value => with_value(value).into(),
    }
}

/// Returns labels in the form `key:value,key:value`, in which `cfy` expects them.
fn label_list(labels: &[Value]) -> String {
    let escaped = |part: &Value| {
        part.as_str()
            .unwrap_or_default()
            .replace(',', "\\,")
            .replace(':', "\\:")
    };
    let pair = |label: &Value| format!("{}:{}", escaped(&label["key"]), escaped(&label["value"]));
    Vec::from_iter(labels.iter().map(pair)).join(",")
}

fn update_command(tenant: &str, deployment: &str, body: &Value) -> Option<String> {
    let mut request: StartUpdate = conclave_model::parse("", body.clone(), Strictness::Strict).ok()?;
    // The form has no choice that overrides the deployment's label.
    request.reinstall_on_failure.take_if(|is_set| !*is_set);
    CfyCommand::update(tenant, deployment, &request).map(|command| command.to_string())
}

fn cfy(tenant: &str, (method, address, body): &ApiRequest) -> Option<String> {
    let (path, query) = address.split_once('?').unwrap_or((address, ""));
    // Cloudify has no webhooks.
    if path.starts_with("/webhooks/") {
        return None;
    }
    let updated = path.strip_prefix("/deployment-updates/");
    if let Some(deployment) = updated.and_then(|rest| rest.strip_suffix("/update/initiate")) {
        return update_command(tenant, &percent_decode_str(deployment).decode_utf8_lossy(), body);
    }
    let query: Vec<(String, String)> = serde_urlencoded::from_str(query).ok()?;
    let field = |name: &str| match &body[name] {
        Value::Null => query
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.clone()),
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    };
    CFY_COMMANDS.iter().find_map(|(request, command)| {
        let mut words = request.split(' ');
        let verb = words.next()?;
        let route = words.next()?.split('/');
        let parts = route.clone().zip(path.split('/'));
        let is_match = method == verb
            && route.count() == path.split('/').count()
            && parts.clone().all(|(part, segment)| part == "*" || part == segment)
            && words
                .filter_map(|condition| condition.split_once('='))
                .all(|(key, value)| field(key).as_deref() == Some(value));
        let mut names = parts
            .filter(|(part, _)| *part == "*")
            .map(|(_, name)| percent_decode_str(name).decode_utf8_lossy());
        if !is_match {
            return None;
        }
        let mut words = Vec::new();
        for word in command.split(' ') {
            match (word.strip_prefix('$'), word.split_once('=')) {
                (Some(name), _) => words.push(shell_quote(&field(name)?)),
                (_, Some((option, key))) => words.extend(option_words(option, key, body)),
                _ if word == "*" => words.push(shell_quote(&names.next()?)),
                _ => words.push(word.to_owned()),
            }
        }
        if IN_TENANT.contains(&words.first()?.as_str()) {
            words.extend(["-t".to_owned(), shell_quote(tenant)]);
        }
        Some(format!("cfy {}", words.join(" ")))
    })
}

pub(super) fn curl(tenant: &str, (method, path, body): &ApiRequest) -> String {
    let body = body
        .as_object()
        .filter(|fields| !fields.is_empty())
        .map(|_| format!(" --json {}", shell_quote(&body.to_string())));
    let tenant = shell_quote(&format!("Tenant:{tenant}"));
    let address = shell_quote(&format!("https://NODE/api/v3.1{path}"));
    format!(
        "curl --cacert ca.pem -u USER -H {tenant} -X {method} {address}{}",
        body.unwrap_or_default()
    )
}

fn render_lines(visitor: &Visitor, requests: &[ApiRequest]) -> Markup {
    let cfy_lines = requests.iter().filter_map(|request| cfy(&visitor.tenant, request));
    let curl_lines = requests.iter().map(|request| curl(&visitor.tenant, request));
    html! { @for line in cfy_lines.chain(curl_lines) { div.cmd { code { (line) } (copy_button()) } } }
}

/// Renders the commands of buttons in a collapsed section.
pub(super) fn render_commands(visitor: &Visitor, requests: &[ApiRequest]) -> Markup {
    html! { @if !requests.is_empty() {
        details.fold.commands { summary { "CLI equivalent" } (render_lines(visitor, requests)) }
    } }
}

/// Renders the commands for the requests that a form would send with its current values, or none if it is invalid. The
/// script refreshes them after each change. Without the script, a button does.
pub(super) fn render_form_commands(visitor: &Visitor, requests: &[ApiRequest]) -> Markup {
    html! { details.fold.commands {
        summary { "CLI equivalent" }
        div #commands data-derived {
            @if requests.is_empty() { p.dim { "Complete the form to see the commands." } }
            (render_lines(visitor, requests))
        }
        noscript { button name="then" value=(DERIVE) formnovalidate { "Show the commands for the current values" } }
    } }
}

/// Returns whether a form was submitted only to refresh what is derived from its fields.
pub(super) fn is_derivation(fields: &FormData) -> bool {
    fields.get("then") == DERIVE
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;

    use super::*;

    #[test]
    fn cfy_commands_quote_their_arguments() {
        let command = |method, path: &str, body| cfy("t", &(method, path.into(), body)).unwrap();
        assert_eq!(
            command(Method::DELETE, "/sites/a%27%3Bb", json!({})),
            r"cfy sites delete 'a'\'';b' -t t"
        );
        assert_eq!(
            command(Method::POST, "/executions/7", json!({"action": "kill"})),
            "cfy executions cancel 7 --kill -t t"
        );
        assert_eq!(
            command(
                Method::PATCH,
                "/execution-schedules/s?deployment_id=d",
                json!({"enabled": false})
            ),
            "cfy deployments schedule disable d s -t t"
        );
        let run = json!({
            "workflow_id": "uninstall", "deployment_id": "d", "parameters": {"node_ids": ["a"]},
            "dry_run": true, "force": false,
        });
        assert_eq!(
            command(Method::POST, "/executions", run),
            r#"cfy executions start uninstall -d d -p '{"node_ids":["a"]}' --dry-run -t t"#
        );
        let update = json!({"blueprint_id": "b", "inputs": {}, "reinstall_list": ["x", "y"], "update_plugins": false});
        assert_eq!(
            command(Method::POST, "/deployment-updates/d/update/initiate", update),
            "cfy deployments update d -b b -r x -r y --dont-update-plugins -t t"
        );
    }
}
