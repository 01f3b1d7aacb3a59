//! Shows the `cfy` and `curl` commands that are equivalent to a button.

use maud::{Markup, html};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::api::ApiRequest;
use crate::components::copy_button;
use crate::visitor::Visitor;

/// Request patterns and their `cfy` commands. The first match wins. `*` is a path segment, `key=value` is a condition
/// on the body, and `$key` is a body field.
const CFY_COMMANDS: &[(&str, &str)] = &[
    (
        "POST /executions",
        "executions start $workflow_id -d $deployment_id -p $parameters",
    ),
    ("PATCH /secrets/*", "secrets update * -s $value"),
    ("POST /users/*", "users set-password * -p $password"),
    ("POST /tokens", "tokens create"),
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
    ("POST /executions", "executions start $workflow_id -d $deployment_id"),
    ("POST /executions/* action=force-cancel", "executions cancel * --force"),
    ("POST /executions/* action=kill", "executions cancel * --kill"),
    ("POST /executions/*", "executions $action *"),
    (
        "PUT /deployments/*",
        "deployments create * -b $blueprint_id -i inputs.yaml",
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
        "deployments schedule create $deployment_id $workflow_id -n * -s $since -r $recurrence",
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
    (
        "POST /deployment-updates/*/update/initiate",
        "deployments update * -b $blueprint_id -i $inputs",
    ),
    ("DELETE /*/*", "* delete *"),
];

/// Quotes a string as a single shell word.
fn shell_quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:".contains(c));
    if is_plain {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

fn cfy((method, address, body): &ApiRequest) -> Option<String> {
    let (path, query) = address.split_once('?').unwrap_or((address, ""));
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
        let (verb, route) = (words.next()?, words.next()?.split('/'));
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
        let words = command.split(' ').map(|word| match word.strip_prefix('$') {
            Some(name) => field(name).map(|value| shell_quote(&value)),
            None if word == "*" => names.next().map(|name| shell_quote(&name)),
            None => Some(word.to_owned()),
        });
        Some(format!(
            "cfy {}",
            is_match.then_some(words)?.collect::<Option<Vec<_>>>()?.join(" ")
        ))
    })
}

pub(super) fn curl(tenant: &str, (method, path, body): &ApiRequest) -> String {
    let body = body
        .as_object()
        .filter(|fields| !fields.is_empty())
        .map(|_| format!(" --json {}", shell_quote(&body.to_string())));
    let (tenant, address) = (
        shell_quote(&format!("Tenant:{tenant}")),
        shell_quote(&format!("https://NODE/api/v3.1{path}")),
    );
    format!(
        "curl --cacert ca.pem -u USER -H {tenant} -X {method} {address}{}",
        body.unwrap_or_default()
    )
}

/// Renders the commands in a collapsed section. They never include form input, so they cannot reveal a secret.
pub(super) fn render_commands(visitor: &Visitor, requests: &[ApiRequest]) -> Markup {
    let lines = requests
        .iter()
        .filter_map(cfy)
        .chain(requests.iter().map(|request| curl(&visitor.tenant, request)));
    html! {
        @if !requests.is_empty() {
            details.fold.commands { summary { "CLI equivalent" } @for line in lines { div.cmd { code { (line) } (copy_button()) } } }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;

    use super::*;

    #[test]
    fn cfy_commands_quote_their_arguments() {
        let command = |method, path: &str, body| cfy(&(method, path.into(), body)).unwrap();
        assert_eq!(
            command(Method::DELETE, "/sites/a%27%3Bb", json!({})),
            r"cfy sites delete 'a'\'';b'"
        );
        assert_eq!(
            command(Method::POST, "/executions/7", json!({"action": "kill"})),
            "cfy executions cancel 7 --kill"
        );
        assert_eq!(
            command(
                Method::PATCH,
                "/execution-schedules/s?deployment_id=d",
                json!({"enabled": false})
            ),
            "cfy deployments schedule disable d s"
        );
    }
}
