//! Authorization tests. They call every route as every role, in the user's own tenant and in another one. They call
//! every route for a single resource with a private, a tenant and a global resource. The expected results come only
//! from docs/security/permissions.md.

mod permissions_doc;
mod resources;
mod scripts;
mod users;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::TestCluster;
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

use permissions_doc::{AccessLevel, PermissionsDoc, Route, UserRelation};
use resources::{TestResources, VISIBILITIES, fill_placeholders};
use users::{HOME_TENANT, OTHER_TENANT, TestUser};

/// Timeout for a request on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The authorization result that a response indicates.
#[derive(Debug, PartialEq, Eq)]
enum AccessResult {
    /// Status 401.
    Unauthenticated,
    /// Status 403.
    Forbidden,
    /// Status 404.
    NotFound,
    /// The resource belongs to another tenant.
    OtherTenant,
    /// The request was authorized. It succeeded, or failed for another reason.
    Authorized,
    /// The manager returned a 5xx status.
    ServerError,
}

/// Differences between the API and the documentation. The test reports all of them at the end.
#[derive(Default)]
struct Differences(Vec<String>);

impl Differences {
    fn compare<T: PartialEq + std::fmt::Debug>(&mut self, context: &str, actual: &T, expected: &T, response: &Value) {
        if actual != expected {
            self.0.push(format!(
                "{context}: got {actual:?}, but the documentation specifies {expected:?}: {response}"
            ));
        }
    }
}

async fn send_request(client: &RestClient, method: &str, path: &str, body: &Value) -> (AccessResult, Value) {
    let body = if method == "GET" {
        Bytes::new()
    } else {
        body.to_string().into()
    };
    let response = client.call(method, path, body, TIMEOUT).await.unwrap();
    let message = response.body["message"].as_str().unwrap_or_default();
    let access = match response.status {
        401 => AccessResult::Unauthenticated,
        403 => AccessResult::Forbidden,
        404 => AccessResult::NotFound,
        400 if message.contains("from another tenant than its own") => AccessResult::OtherTenant,
        // The in-process manager has no InfluxDB, which it reports only after it has authorized the request.
        503 if message.starts_with("InfluxDB on this node") => AccessResult::Authorized,
        500.. => AccessResult::ServerError,
        _ => AccessResult::Authorized,
    };
    (access, response.body)
}

#[tokio::test(flavor = "multi_thread")]
async fn authorization_matches_the_documentation() {
    let doc = PermissionsDoc::read();
    for route in conclave_rest::routes() {
        let is_route = |line: &Route| line.method == route.method.as_str() && line.path == route.path;
        assert!(
            doc.routes.iter().any(is_route),
            "docs/security/permissions.md has no line for {} {}",
            route.method,
            route.path
        );
    }
    let test = TestCluster::standalone().await;
    let users = TestUser::create_all(&test).await;
    let mut differences = Differences::default();
    check_route_roles(&doc, &users, &mut differences).await;
    let resources = TestResources::create(&test, &users).await;
    check_list_visibility(&doc, &users, &mut differences).await;
    check_file_access(&doc, &users, &resources, &mut differences).await;
    check_single_resource_access(&doc, &users, &resources, &mut differences).await;
    assert!(differences.0.is_empty(), "{}", differences.0.join("\n"));
    scripts::check_scripts_come_from_blueprint(&users).await;
}

/// Calls every route with a resource that does not exist, and checks which roles are authorized.
async fn check_route_roles(doc: &PermissionsDoc, users: &[TestUser], differences: &mut Differences) {
    for route in &doc.routes {
        for tenant in [HOME_TENANT, OTHER_TENANT] {
            // Tenant routes use an existing tenant, because that is where the user has a role.
            let id = if route.path.starts_with("/tenants/") {
                tenant
            } else {
                "nothing"
            };
            // A stream would never end, so an unknown parameter makes the request fail.
            let query = if route.path.ends_with("/stream") {
                "?nothing=true"
            } else {
                ""
            };
            let path = format!("/api/v3.1{}{query}", fill_placeholders(&route.path, id));
            let body = match route.path.as_str() {
                "/tenants/users" => json!({"tenant_name": tenant, "username": "nobody"}),
                "/tenants/user-groups" => json!({"tenant_name": tenant, "group_name": "nobody"}),
                // These routes check the permission in their handlers, and would reject an unknown field before that.
                "/users/{name}" | "/plugins/{id}" => json!({}),
                _ => json!({"nothing": true}),
            };
            for user in users {
                let (access, response) = send_request(&user.client(tenant), &route.method, &path, &body).await;
                // An authorized user gets a 404 or a validation error.
                let actual = match access {
                    AccessResult::NotFound | AccessResult::OtherTenant => AccessResult::Authorized,
                    other => other,
                };
                let expected = match user.is_logged_in() {
                    _ if route.is_public() => AccessResult::Authorized,
                    false => AccessResult::Unauthenticated,
                    true if route.allows(user.role(tenant)) => AccessResult::Authorized,
                    true => AccessResult::Forbidden,
                };
                let context = format!("{:?} in {tenant}: {} {path}", user.name, route.method);
                differences.compare(&context, &actual, &expected, &response);
            }
        }
    }
}

/// The lists of resources that have a visibility, each with the field that reveals an item's visibility.
const LISTS: [(&str, &str); 16] = [
    ("/blueprints", "id"),
    ("/deployments", "id"),
    ("/deployment-groups", "id"),
    ("/secrets", "key"),
    ("/secrets-providers", "name"),
    ("/plugins", "visibility"),
    ("/nodes", "deployment_id"),
    ("/node-instances", "deployment_id"),
    ("/executions", "deployment_id"),
    ("/events", "deployment_id"),
    ("/deployment-updates", "deployment_id"),
    ("/execution-schedules", "deployment_id"),
    ("/plugins-updates", "blueprint_id"),
    ("/sites", "name"),
    ("/filters/blueprints", "id"),
    ("/filters/deployments", "id"),
];

fn is_execution_data(path: &str) -> bool {
    ["/executions", "/operations", "/events"]
        .iter()
        .any(|prefix| path.starts_with(prefix))
}

async fn check_list_visibility(doc: &PermissionsDoc, users: &[TestUser], differences: &mut Differences) {
    for (path, field) in LISTS {
        let route = doc
            .routes
            .iter()
            .find(|route| route.method == "GET" && route.path == path)
            .unwrap();
        for tenant in [HOME_TENANT, OTHER_TENANT] {
            for user in users
                .iter()
                .filter(|user| user.is_logged_in() && route.allows(user.role(tenant)))
            {
                for all_tenants in [false, true] {
                    let url = format!("/api/v3.1{path}?_all_tenants={all_tenants}");
                    let (_, response) = send_request(&user.client(tenant), "GET", &url, &Value::Null).await;
                    let items = response["items"].as_array().into_iter().flatten();
                    let listed = items.filter_map(|item| item[field].as_str());
                    // Built-in filters have this prefix.
                    let listed: BTreeSet<&str> = listed.filter(|name| !name.starts_with("csys-")).collect();
                    // With `_all_tenants`, users see what they would see from their most privileged tenant.
                    let from = if all_tenants && user.role(HOME_TENANT).is_some() {
                        HOME_TENANT
                    } else {
                        tenant
                    };
                    let access_level =
                        |visibility| doc.access_level(visibility, is_execution_data(path), user.relation(from));
                    let expected = VISIBILITIES
                        .into_iter()
                        .filter(|visibility| access_level(visibility) >= AccessLevel::Read);
                    let context = format!("{} in {tenant}: {url}", user.name);
                    differences.compare(&context, &listed, &expected.collect(), &Value::Null);
                }
            }
        }
    }
}

/// Returns a request body that leaves the resource unchanged, or `None` if the route is not about a resource that has a
/// visibility.
fn harmless_body(route: &Route) -> Option<Value> {
    const WITHOUT_VISIBILITY: [&str; 17] = [
        "users",
        "ldap",
        "oidc",
        "webhooks",
        "managers",
        "tenants",
        "user-groups",
        "tokens",
        "config",
        "cluster",
        "deployment-modifications",
        "labels",
        "permissions",
        "agents",
        "metrics",
        // These routes are for administrators only.
        "snapshots",
        "log-bundles",
    ];
    let method = route.method.as_str();
    let path = route.path.as_str();
    if !path.contains('{') || WITHOUT_VISIBILITY.contains(&path.split('/').nth(1)?) {
        return None;
    }
    Some(match (method, path) {
        // These executions have asked for no approval, so every caller gets 404.
        (_, "/executions/{id}/approval" | "/executions/{id}/approve" | "/executions/{id}/reject") => return None,
        ("GET" | "DELETE", _) => json!({}),
        // This is the only change that is allowed on another user's schedule.
        ("PATCH", "/execution-schedules/{id}") => json!({"enabled": false}),
        ("PATCH", _) if path.ends_with("/set-visibility") => json!({"visibility": "private"}),
        (
            "PATCH",
            "/blueprints/{id}"
            | "/blueprints/{id}/icon"
            | "/deployments/{id}"
            | "/secrets/{key}"
            | "/secrets-providers/{name}"
            | "/filters/blueprints/{id}"
            | "/filters/deployments/{id}"
            | "/deployment-groups/{id}"
            | "/execution-groups/{id}",
        ) => {
            json!({})
        }
        // The version is outdated.
        ("PATCH", "/node-instances/{id}") => json!({"version": 0}),
        ("PATCH", "/plugins/{id}") => json!({"labels": {}}),
        ("PUT", "/plugins/{id}") => json!({"manager": "elsewhere", "state": "installed"}),
        ("PUT", "/deployments/{id}/inter-deployment-dependencies") => json!({"inter_deployment_dependencies": []}),
        ("POST" | "PUT", "/deployment-updates/{id}/update/initiate") => json!({"preview": true}),
        ("POST", "/plugins-updates/{id}/update/initiate") => json!({"plugin_names": ["nothing"]}),
        ("POST", "/deployments/{id}/policies") => json!({"action": "resume"}),
        // The preview has no changes, and the group is not an update.
        ("POST", "/deployment-updates/{id}/apply" | "/execution-groups/{id}/revert") => json!({}),
        ("POST", "/sites/{name}" | "/deployments/{id}/set-site") => json!({}),
        ("POST", _) if path.ends_with("/update/finalize") => json!({}),
        ("POST", "/executions/{id}" | "/execution-groups/{id}") => json!({"action": "cancel"}),
        // These routes create a resource.
        (
            "PUT",
            "/blueprints/{id}"
            | "/blueprints/{id}/validate"
            | "/deployments/{id}"
            | "/secrets/{key}"
            | "/deployment-groups/{id}"
            | "/execution-schedules/{id}"
            | "/sites/{name}"
            | "/filters/blueprints/{id}"
            | "/filters/deployments/{id}",
        ) => return None,
        // These routes reject every caller except a workflow process.
        ("PATCH", "/executions/{id}") | ("PUT" | "PATCH", "/operations/{id}") => return None,
        // This route rejects every caller.
        ("POST", "/plugins/{id}") => return None,
        _ => panic!("add a request body for {method} {path} that changes nothing"),
    })
}

/// Returns whether a route modifies the resource that its path names.
fn modifies_resource(route: &Route) -> bool {
    // Any user who can read a plugin may report whether it is installed on a host.
    let only_reports = route.path.ends_with("/finalize") || (route.method == "PUT" && route.path == "/plugins/{id}");
    route.method != "GET" && !only_reports
}

async fn check_single_resource_access(
    doc: &PermissionsDoc,
    users: &[TestUser],
    resources: &TestResources,
    differences: &mut Differences,
) {
    let (deletions, others): (Vec<_>, Vec<_>) = doc.routes.iter().partition(|route| route.method == "DELETE");
    for route in others.into_iter().chain(deletions) {
        let Some(body) = harmless_body(route) else { continue };
        for visibility in VISIBILITIES {
            let path = format!("/api/v3.1{}", resources.url_path(&route.path, visibility));
            let expected = |user: &TestUser, tenant: &str| {
                if !user.is_logged_in() {
                    return AccessResult::Unauthenticated;
                }
                if !route.allows(user.role(tenant)) {
                    return AccessResult::Forbidden;
                }
                match doc.access_level(visibility, is_execution_data(&route.path), user.relation(tenant)) {
                    AccessLevel::NoAccess => AccessResult::NotFound,
                    AccessLevel::Read if modifies_resource(route) => AccessResult::OtherTenant,
                    _ => AccessResult::Authorized,
                }
            };
            let mut callers: Vec<_> = users
                .iter()
                .flat_map(|user| [(user, HOME_TENANT), (user, OTHER_TENANT)])
                .collect();
            if route.method == "DELETE" {
                // All unauthorized users try first, followed by one authorized user.
                let is_allowed =
                    |(user, tenant): &(&TestUser, &str)| expected(user, tenant) == AccessResult::Authorized;
                callers.sort_by_key(is_allowed);
                let first = callers.iter().position(is_allowed).unwrap();
                callers.truncate(first + 1);
            }
            for (user, tenant) in callers {
                let (access, response) = send_request(&user.client(tenant), &route.method, &path, &body).await;
                let context = format!("{:?} in {tenant}: {} {path}", user.name, route.method);
                differences.compare(&context, &access, &expected(user, tenant), &response);
            }
        }
    }
}

/// Checks access to files. The file server authorizes for the tenant in the path, whatever tenant the request
/// specifies.
async fn check_file_access(
    doc: &PermissionsDoc,
    users: &[TestUser],
    resources: &TestResources,
    differences: &mut Differences,
) {
    for visibility in VISIBILITIES {
        let note = format!("deployments/{HOME_TENANT}/{visibility}/note.txt");
        let plugin = resources.id("plugins", visibility);
        for (path, method, is_shared_across_tenants) in [
            (note.clone(), "PUT", false),
            (note, "GET", false),
            (
                format!("blueprints/{HOME_TENANT}/{visibility}/blueprint.yaml"),
                "GET",
                true,
            ),
            (
                format!("uploaded-blueprints/{HOME_TENANT}/{visibility}/{visibility}.tar.gz"),
                "GET",
                true,
            ),
            (format!("plugins/{plugin}/plugin.yaml"), "GET", true),
        ] {
            for user in users {
                let role = user.role(HOME_TENANT);
                let relation = user.relation(HOME_TENANT);
                let is_visible = doc.access_level(visibility, false, relation) >= AccessLevel::Read;
                // Only the roles of its tenant that can run code access a deployment's files.
                let can_run_code =
                    relation != UserRelation::OtherTenant && !matches!(role, Some("viewer" | "operations"));
                let is_allowed = is_shared_across_tenants || can_run_code;
                let (access, response) = send_request(
                    &user.client(HOME_TENANT),
                    method,
                    &format!("/resources/{path}"),
                    &json!("x"),
                )
                .await;
                let context = format!("{:?}: {method} {path}", user.name);
                if user.is_logged_in() {
                    differences.compare(
                        &context,
                        &(access == AccessResult::Authorized),
                        &(is_visible && is_allowed),
                        &response,
                    );
                } else {
                    differences.compare(&context, &access, &AccessResult::Unauthenticated, &response);
                }
            }
        }
    }
}
