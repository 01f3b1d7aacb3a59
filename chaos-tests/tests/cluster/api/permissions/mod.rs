//! Who may do what: every route as every role, in the own and in a foreign tenant, and every route to a single thing with a private one, one of the
//! tenant and a global one. What has to be answered stands in docs/permissions.md and nowhere else.

mod page;
mod people;
mod scripts;
mod things;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::TestCluster;
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

use page::{Beholder, Page, Route, Sight};
use people::{ABROAD, HOME, Person};
use things::{Things, VISIBILITIES, filled};

/// How long a call may take on a busy machine.
const SOON: Duration = Duration::from_secs(30);

/// What an answer says of access.
#[derive(Debug, PartialEq, Eq)]
enum Answer {
    /// Who are you?
    LogIn,
    /// You may not.
    Refused,
    /// There is no such thing.
    Unseen,
    /// It is another tenant's.
    Foreign,
    /// Access was no matter: it is done, or something else is wrong.
    Passed,
    /// The manager has failed.
    Broken,
}

/// What is not as the page says. All of it is shown at the end.
#[derive(Default)]
struct Differences(Vec<String>);

impl Differences {
    fn look<T: PartialEq + std::fmt::Debug>(&mut self, who: &str, found: &T, expected: &T, response: &Value) {
        if found != expected {
            self.0
                .push(format!("{who}: {found:?}, and by the page {expected:?}: {response}"));
        }
    }
}

async fn ask(client: &RestClient, method: &str, path: &str, body: &Value) -> (Answer, Value) {
    let body = if method == "GET" {
        Bytes::new()
    } else {
        body.to_string().into()
    };
    let response = client.call(method, path, body, SOON).await.unwrap();
    let message = response.body["message"].as_str().unwrap_or_default();
    let answer = match response.status {
        401 => Answer::LogIn,
        403 => Answer::Refused,
        404 => Answer::Unseen,
        400 if message.contains("from another tenant than its own") => Answer::Foreign,
        // The in-process manager has no InfluxDB, which it reports only after it has authorized the request.
        503 if message.starts_with("InfluxDB on this node") => Answer::Passed,
        500.. => Answer::Broken,
        _ => Answer::Passed,
    };
    (answer, response.body)
}

#[tokio::test(flavor = "multi_thread")]
async fn everybody_may_what_the_page_says_and_no_more() {
    let page = Page::read();
    for route in conclave_rest::routes() {
        let is_route = |line: &Route| line.method == route.method.as_str() && line.path == route.path;
        assert!(
            page.routes.iter().any(is_route),
            "docs/permissions.md has no line for {route:?}"
        );
    }
    let test = TestCluster::in_process(1).await;
    let people = Person::all(&test).await;
    let mut differences = Differences::default();
    routes_ask_for_roles(&page, &people, &mut differences).await;
    let things = Things::make(&test, &people).await;
    lists_show_what_is_seen(&page, &people, &mut differences).await;
    files_are_shown_with_what_they_belong_to(&page, &people, &things, &mut differences).await;
    single_things_are_seen_and_changed(&page, &people, &things, &mut differences).await;
    assert!(differences.0.is_empty(), "{}", differences.0.join("\n"));
    scripts::are_the_blueprints(&people).await;
}

/// Every route, about something that is not there.
async fn routes_ask_for_roles(page: &Page, people: &[Person], differences: &mut Differences) {
    for route in &page.routes {
        for tenant in [HOME, ABROAD] {
            // Tenants are the places where one has a role: they are there.
            let id = if route.path.starts_with("/tenants/") {
                tenant
            } else {
                "nothing"
            };
            // A stream would never end.
            let query = if route.path.ends_with("/stream") {
                "?nothing=true"
            } else {
                ""
            };
            let path = format!("/api/v3.1{}{query}", filled(&route.path, id));
            let body = match route.path.as_str() {
                "/tenants/users" => json!({"tenant_name": tenant, "username": "nobody"}),
                "/tenants/user-groups" => json!({"tenant_name": tenant, "group_name": "nobody"}),
                // Their handlers ask for the permission, and an unknown field is refused before.
                "/users/{name}" | "/plugins/{id}" => json!({}),
                _ => json!({"nothing": true}),
            };
            for person in people {
                let (answer, response) = ask(&person.client(tenant), &route.method, &path, &body).await;
                // Whoever is admitted hears that there is no such thing, or that the request is none.
                let found = match answer {
                    Answer::Unseen | Answer::Foreign => Answer::Passed,
                    other => other,
                };
                let expected = match person.is_logged_in() {
                    _ if route.is_open() => Answer::Passed,
                    false => Answer::LogIn,
                    true if route.admits(person.role(tenant)) => Answer::Passed,
                    true => Answer::Refused,
                };
                let who = format!("{:?} in {tenant}: {} {path}", person.name, route.method);
                differences.look(&who, &found, &expected, &response);
            }
        }
    }
}

/// Lists of what has a visibility, and the field that tells of which it is.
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

fn is_doing(path: &str) -> bool {
    ["/executions", "/operations", "/events"]
        .iter()
        .any(|doing| path.starts_with(doing))
}

async fn lists_show_what_is_seen(page: &Page, people: &[Person], differences: &mut Differences) {
    for (path, field) in LISTS {
        let route = page
            .routes
            .iter()
            .find(|route| route.method == "GET" && route.path == path)
            .unwrap();
        for tenant in [HOME, ABROAD] {
            for person in people
                .iter()
                .filter(|person| person.is_logged_in() && route.admits(person.role(tenant)))
            {
                for is_everywhere in [false, true] {
                    let address = format!("/api/v3.1{path}?_all_tenants={is_everywhere}");
                    let (_, response) = ask(&person.client(tenant), "GET", &address, &Value::Null).await;
                    let items = response["items"].as_array().into_iter().flatten();
                    let shown = items.filter_map(|item| item[field].as_str());
                    // Filters that everybody has are called so.
                    let shown: BTreeSet<&str> = shown.filter(|name| !name.starts_with("csys-")).collect();
                    // Over all tenants one sees what one sees from the best of them.
                    let from = if is_everywhere && person.role(HOME).is_some() {
                        HOME
                    } else {
                        tenant
                    };
                    let sight = |visibility| page.sight(visibility, is_doing(path), person.beholder(from));
                    let expected = VISIBILITIES
                        .into_iter()
                        .filter(|visibility| sight(visibility) >= Sight::Sees);
                    let who = format!("{} in {tenant}: {address}", person.name);
                    differences.look(&who, &shown, &expected.collect(), &Value::Null);
                }
            }
        }
    }
}

/// What is asked of a single thing so that nothing about it changes; `None` when the route is about nothing that has a visibility.
fn harmless(route: &Route) -> Option<Value> {
    const WITHOUT: [&str; 14] = [
        "users",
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
        // For administrators alone.
        "snapshots",
        "log-bundles",
    ];
    let (method, path) = (route.method.as_str(), route.path.as_str());
    if !path.contains('{') || WITHOUT.contains(&path.split('/').nth(1)?) {
        return None;
    }
    Some(match (method, path) {
        ("GET" | "DELETE", _) => json!({}),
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
            | "/execution-groups/{id}"
            | "/execution-schedules/{id}",
        ) => {
            json!({})
        }
        // Of a version that has passed.
        ("PATCH", "/node-instances/{id}") => json!({"version": 0}),
        ("PATCH", "/plugins/{id}") => json!({"labels": {}}),
        ("PUT", "/plugins/{id}") => json!({"manager": "elsewhere", "state": "installed"}),
        ("PUT", "/deployments/{id}/inter-deployment-dependencies") => json!({"inter_deployment_dependencies": []}),
        ("POST" | "PUT", "/deployment-updates/{id}/update/initiate") => json!({"preview": "perhaps"}),
        ("POST", "/plugins-updates/{id}/update/initiate") => json!({"plugin_names": ["nothing"]}),
        ("POST", "/sites/{name}" | "/deployments/{id}/set-site") => json!({}),
        ("POST", _) if path.ends_with("/update/finalize") => json!({}),
        ("POST", "/executions/{id}" | "/execution-groups/{id}") => json!({"action": "nothing"}),
        // They make something new,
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
        // or refuse everybody but the process of a workflow,
        ("PATCH", "/executions/{id}") | ("PUT" | "PATCH", "/operations/{id}") => return None,
        // or everybody.
        ("POST", "/plugins/{id}") => return None,
        _ => panic!("how is {method} {path} asked without changing anything?"),
    })
}

/// Whether a route changes the thing that its address names.
fn is_change(route: &Route) -> bool {
    // Whoever sees a plugin says whether it is installed where he is.
    let only_tells = route.path.ends_with("/finalize") || (route.method == "PUT" && route.path == "/plugins/{id}");
    route.method != "GET" && !only_tells
}

async fn single_things_are_seen_and_changed(
    page: &Page,
    people: &[Person],
    things: &Things,
    differences: &mut Differences,
) {
    let (deletions, others): (Vec<_>, Vec<_>) = page.routes.iter().partition(|route| route.method == "DELETE");
    for route in others.into_iter().chain(deletions) {
        let Some(body) = harmless(route) else { continue };
        for visibility in VISIBILITIES {
            let path = format!("/api/v3.1{}", things.address(&route.path, visibility));
            let expected = |person: &Person, tenant: &str| {
                if !person.is_logged_in() {
                    return Answer::LogIn;
                }
                if !route.admits(person.role(tenant)) {
                    return Answer::Refused;
                }
                match page.sight(visibility, is_doing(&route.path), person.beholder(tenant)) {
                    Sight::Nothing => Answer::Unseen,
                    Sight::Sees if is_change(route) => Answer::Foreign,
                    _ => Answer::Passed,
                }
            };
            let mut asked: Vec<_> = people
                .iter()
                .flat_map(|person| [(person, HOME), (person, ABROAD)])
                .collect();
            if route.method == "DELETE" {
                // First all who may not, then one who may.
                let may = |(person, tenant): &(&Person, &str)| expected(person, tenant) == Answer::Passed;
                asked.sort_by_key(may);
                let first = asked.iter().position(may).unwrap();
                asked.truncate(first + 1);
            }
            for (person, tenant) in asked {
                let (answer, response) = ask(&person.client(tenant), &route.method, &path, &body).await;
                let who = format!("{:?} in {tenant}: {} {path}", person.name, route.method);
                differences.look(&who, &answer, &expected(person, tenant), &response);
            }
        }
    }
}

/// The file server asks for the tenant that a path names, whatever the request says.
async fn files_are_shown_with_what_they_belong_to(
    page: &Page,
    people: &[Person],
    things: &Things,
    differences: &mut Differences,
) {
    for visibility in VISIBILITIES {
        let note = format!("deployments/{HOME}/{visibility}/note.txt");
        let plugin = things.id("plugins", visibility);
        for (path, method, shows_all) in [
            (note.clone(), "PUT", false),
            (note, "GET", false),
            (format!("blueprints/{HOME}/{visibility}/blueprint.yaml"), "GET", true),
            (
                format!("uploaded-blueprints/{HOME}/{visibility}/{visibility}.tar.gz"),
                "GET",
                true,
            ),
            (format!("plugins/{plugin}/plugin.yaml"), "GET", true),
        ] {
            for person in people {
                let role = person.role(HOME);
                let beholder = person.beholder(HOME);
                let is_seen = page.sight(visibility, false, beholder) >= Sight::Sees;
                // Others than the tenant's have no business with the files of its deployments.
                let may = (shows_all || beholder != Beholder::Foreigner) && (method == "GET" || role != Some("viewer"));
                let (answer, response) =
                    ask(&person.client(HOME), method, &format!("/resources/{path}"), &json!("x")).await;
                let who = format!("{:?}: {method} {path}", person.name);
                if person.is_logged_in() {
                    differences.look(&who, &(answer == Answer::Passed), &(is_seen && may), &response);
                } else {
                    differences.look(&who, &answer, &Answer::LogIn, &response);
                }
            }
        }
    }
}
