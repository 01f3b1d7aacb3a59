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
/// Stands for the content of a password field, which must not appear on the screen.
pub(super) const PASSWORD_PLACEHOLDER: &str = "PASSWORD";

/// Request patterns and their commands, which are those of `cfy` unless they name `conclave`. `*` is a path segment,
/// `key=value` is a condition on a field, and `$key` is a field. `-OPTION=key` is an option that is present only if
/// that field is set. The first pattern that accounts for every field of the request wins.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str)] = &[
    ("POST /executions",
        "executions start $workflow_id -d $deployment_id -p=parameters --dry-run=dry_run --queue=queue --force=force \
         --schedule=scheduled_time"),
    ("POST /executions/* action=force-cancel", "executions cancel * --force"),
    ("POST /executions/* action=kill", "executions cancel * --kill"),
    ("POST /executions/*", "executions $action *"),
    ("POST /execution-groups/*", "executions groups $action *"),
    ("PATCH /execution-groups/*", "executions groups set-concurrency * $concurrency"),
    ("PUT /deployments/*",
        "deployments create * -b $blueprint_id -i=inputs -n=display_name -s=site_name --labels=labels"),
    ("DELETE /deployments/* force=true", "deployments delete * --force"),
    ("DELETE /deployment-groups/*", "deployments groups delete *"),
    ("PUT /blueprints/*", "blueprints upload $file -b * -n=application_file_name"),
    ("PUT /execution-schedules/*",
        "deployments schedule create $deployment_id $workflow_id -n * -s $since -u=until --tz UTC -r=recurrence \
         -c=count --weekdays=weekdays --rrule=rrule --slip=slip --stop-on-fail=stop_on_fail -p=parameters"),
    ("PATCH /execution-schedules/* enabled=true", "deployments schedule enable $deployment_id *"),
    ("PATCH /execution-schedules/* enabled=false", "deployments schedule disable $deployment_id *"),
    ("PATCH /execution-schedules/*",
        "deployments schedule update $deployment_id * -s=since -u=until --tz UTC -r=recurrence -c=count \
         --weekdays=weekdays --rrule=rrule --slip $slip --stop-on-fail=stop_on_fail"),
    ("DELETE /execution-schedules/*", "deployments schedule delete $deployment_id *"),
    ("GET /secrets/*", "secrets get *"),
    ("PUT /secrets/*", "secrets create * -s $value --hidden-value=is_hidden_value"),
    ("PATCH /secrets/* is_hidden_value=false", "secrets update * -s $value --not-hidden-value"),
    ("PATCH /secrets/*", "secrets update * -s $value --hidden-value=is_hidden_value"),
    ("PUT /sites/*", "sites create * --location=location"),
    ("POST /sites/*", "sites update * --location $location --new-name=new_name"),
    ("POST /sites/*", "sites update * --new-name $new_name"),
    ("PUT /snapshots/* include_logs=true", "snapshots create *"),
    ("PUT /snapshots/* include_logs=false", "snapshots create * --exclude-logs"),
    ("POST /snapshots/*/restore", "snapshots restore * --force=force"),
    ("PUT /log-bundles/*", "log-bundles create *"),
    ("POST /tokens", "tokens create --description $description --expiry=expiration_date"),
    ("PUT /users", "users create $username -p $password -r $role"),
    ("POST /users/*", "users set-password * -p $password"),
    ("POST /users/*", "users set-role * -r $role"),
    ("POST /users/active/*", "users $action *"),
    ("POST /users/unlock/*", "users unlock *"),
    ("POST /user-groups", "user-groups create $group_name"),
    ("POST /user-groups/*", "user-groups set-role * -r $role"),
    ("PUT /user-groups/users", "user-groups add-user $username -g $group_name"),
    ("DELETE /user-groups/users", "user-groups remove-user $username -g $group_name"),
    ("PUT /tenants/users", "tenants add-user $username -r $role -t $tenant_name"),
    ("PATCH /tenants/users", "tenants update-user $username -r $role -t $tenant_name"),
    ("DELETE /tenants/users", "tenants remove-user $username -t $tenant_name"),
    ("PUT /tenants/user-groups", "tenants add-user-group $group_name -r $role -t $tenant_name"),
    ("PATCH /tenants/user-groups", "tenants update-user-group $group_name -r $role -t $tenant_name"),
    ("DELETE /tenants/user-groups", "tenants remove-user-group $group_name -t $tenant_name"),
    ("POST /tenants/*", "tenants create *"),
    ("POST /maintenance/*", "maintenance-mode *"),
    ("PATCH /cluster", "conclave cluster set-active $master"),
    ("POST /cluster/restart", "conclave cluster restart --rolling"),
    ("PUT /cluster/nodes/*/drain", "conclave cluster drain *"),
    ("DELETE /cluster/nodes/*/drain", "conclave cluster undrain *"),
    ("DELETE /cluster/nodes/*", "conclave cluster remove *"),
    ("DELETE /*/*", "* delete *"),
];

/// The commands that act in a tenant.
const IN_TENANT: [&str; 6] = ["blueprints", "deployments", "executions", "plugins", "secrets", "sites"];

/// Returns the words for an option whose value is a field of the body.
fn option_words(option: &str, key: &str, value: &Value) -> Vec<String> {
    let with_value = |value: &Value| [option.to_owned(), shell_quote(&text_of(value))];
    match value {
        Value::Bool(true) => vec![option.to_owned()],
        Value::Null | Value::Bool(false) => Vec::new(),
        Value::Array(labels) if key == "labels" && !labels.is_empty() => with_value(&label_list(labels).into()).into(),
        Value::Array(items) if items.is_empty() => Vec::new(),
        Value::Array(items) => {
            with_value(&Vec::from_iter(items.iter().filter_map(Value::as_str)).join(",").into()).into()
        }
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
    let mut fields = body.as_object().cloned().unwrap_or_default();
    let query: Vec<(String, String)> = serde_urlencoded::from_str(query).ok()?;
    fields.extend(query.into_iter().map(|(name, value)| (name, value.into())));
    fields.retain(|_, value| !value.is_null());
    let mut words = COMMANDS.iter().find_map(|(pattern, command)| {
        let mut conditions = pattern.split(' ');
        conditions.next().filter(|verb| method == *verb)?;
        let names = path_parameters(conditions.next()?, path)?;
        fill_in(command, conditions, names, fields.clone())
    })?;
    if IN_TENANT.contains(&words[0].as_str()) {
        words.extend(["-t".to_owned(), shell_quote(tenant)]);
    }
    let program = if words[0] == "conclave" { "" } else { "cfy " };
    Some(format!("{program}{}", words.join(" ")))
}

/// Returns the segments of a path that the stars of a route stand for, if the path matches it.
fn path_parameters(route: &str, path: &str) -> Option<Vec<String>> {
    let pairs = route.split('/').zip(path.split('/'));
    let is_match = route.split('/').count() == path.split('/').count()
        && pairs.clone().all(|(part, segment)| part == "*" || part == segment);
    let named = pairs.filter(|(part, _)| *part == "*");
    is_match.then(|| {
        named
            .map(|(_, name)| percent_decode_str(name).decode_utf8_lossy().into_owned())
            .collect()
    })
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the words of a command, unless it would omit one of the fields or needs another one.
fn fill_in<'p>(
    command: &str,
    conditions: impl Iterator<Item = &'p str>,
    names: Vec<String>,
    mut fields: Map<String, Value>,
) -> Option<Vec<String>> {
    for (key, expected) in conditions.filter_map(|condition| condition.split_once('=')) {
        fields.remove(key).filter(|value| text_of(value) == expected)?;
    }
    let mut names = names.iter();
    let mut words = Vec::new();
    for word in command.split(' ') {
        match (word.strip_prefix('$'), word.split_once('=')) {
            (Some(key), _) => words.push(shell_quote(&text_of(&fields.remove(key)?))),
            (_, Some((option, key))) => {
                words.extend(option_words(option, key, &fields.remove(key).unwrap_or_default()))
            }
            _ if word == "*" => words.push(shell_quote(names.next()?)),
            _ => words.push(word.to_owned()),
        }
    }
    fields.is_empty().then_some(words)
}

pub(super) fn curl(tenant: &str, (method, path, body): &ApiRequest) -> String {
    let body = body
        .as_object()
        .filter(|fields| !fields.is_empty() || method != http::Method::DELETE)
        .map(|_| format!(" --json {}", shell_quote(&body.to_string())));
    let tenant = shell_quote(&format!("Tenant:{tenant}"));
    let address = shell_quote(&format!("https://NODE/api/v3.1{path}"));
    format!(
        "curl --cacert ca.pem -u USER -H {tenant} -X {method} {address}{}",
        body.unwrap_or_default()
    )
}

fn render_line(line: &str) -> Markup {
    html! { div.cmd { code { (line) } (copy_button()) } }
}

/// Renders the command of one request, if there is one.
pub(super) fn render_command(visitor: &Visitor, request: &ApiRequest) -> Markup {
    html! { @if let Some(line) = cfy(&visitor.tenant, request) { (render_line(&line)) } }
}

/// Renders the commands of buttons in a collapsed section.
pub(super) fn render_commands(visitor: &Visitor, requests: &[ApiRequest]) -> Markup {
    html! { @if !requests.is_empty() { details.fold.commands {
        summary { "CLI equivalent" }
        @for request in requests { (render_command(visitor, request)) }
        @for request in requests { (render_line(&curl(&visitor.tenant, request))) }
    } } }
}

/// Renders the commands for the requests that a form would send with its current values, or none if it is invalid.
pub(super) fn render_form_commands(visitor: &Visitor, requests: &[ApiRequest]) -> Markup {
    render_differing_commands(visitor, requests, requests)
}

/// Like [`render_form_commands`], where `cfy` needs other fields than the API to store the same. The script refreshes
/// the commands after each change. Without the script, a button does.
pub(super) fn render_differing_commands(visitor: &Visitor, for_cfy: &[ApiRequest], for_curl: &[ApiRequest]) -> Markup {
    // Some of a form's commands would do only a part of its work.
    let cfy_lines: Option<Vec<_>> = for_cfy.iter().map(|request| cfy(&visitor.tenant, request)).collect();
    html! { details.fold.commands {
        summary { "CLI equivalent" }
        div #commands data-derived {
            @if for_cfy.is_empty() { p.dim { "Complete the form to see the commands." } }
            @match cfy_lines {
                Some(lines) => @for line in lines { (render_line(&line)) },
                None => p.dim { code { "cfy" } " has no command for this." },
            }
            @for request in for_curl { (render_line(&curl(&visitor.tenant, request))) }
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
        // `cfy` has no option that limits a token, so its command would create a more powerful one.
        let limited = json!({"description": "ci", "tenant_name": "t", "role": "viewer"});
        assert_eq!(cfy("t", &(Method::POST, "/tokens".into(), limited)), None);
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
