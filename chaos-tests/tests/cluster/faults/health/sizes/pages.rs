//! Finds and requests the pages of the console.

use std::collections::BTreeSet;

use conclave_chaos_tests::{TestCluster, package_dir};
use conclave_net::HttpsClient;
use http_body_util::Full;
use serde_json::json;

use super::TIMEOUT;

const TENANT_URL: &str = "/console/tenants/default_tenant";
/// The views that forms lead to, instead of links.
const FORM_TARGETS: [&str; 20] = [
    "/agents?search=missing",
    "/bulk?all=true",
    "/bulk?all=true&search=copy",
    "/deployments?search=copy",
    "/deployments?search=copy&status=failed&sort=-execution",
    "/deployments?label=team&blueprint_id=scripted",
    "/deployments/app?show=log&search=missing",
    "/events?search=checked",
    "/events?search=missing",
    "/executions?search=0123abcd",
    "/find?search=0123abcd",
    "/find?search=copy",
    "/deployments?status=failed",
    "/deployments?status=healthy&sort=-execution",
    "/deployments?label=team%3Dteam1",
    "/deployments?blueprint_id=scripted",
    "/deployments?search=small",
    "/deployments/copy-7?show=log",
    "/executions?workflow=install",
    "/find?search=small",
];

pub(super) struct Console {
    client: HttpsClient,
    url: String,
    cookie: String,
}

impl Console {
    pub(super) async fn log_in(test: &TestCluster) -> Self {
        let token = test.api(1).send("POST /tokens", json!({})).await;
        Self {
            client: HttpsClient::trusting_file(&test.cluster.ca_file()).unwrap(),
            url: format!("{}{TENANT_URL}", test.cluster.node(1).rest),
            cookie: format!("conclave_session={}", token["value"].as_str().unwrap()),
        }
    }

    pub(super) async fn get(&self, page: &str) -> String {
        let request = http::Request::get(format!("{}{page}", self.url)).header("cookie", &self.cookie);
        let response = self
            .client
            .send(request.body(Full::default()).unwrap(), TIMEOUT)
            .await
            .unwrap();
        let text = String::from_utf8_lossy(&response.body).into_owned();
        assert_eq!(response.status, 200, "{page}: {text}");
        text
    }

    /// Checks that the searches find their matches, and say when they have stopped early.
    pub(super) async fn check_search_results(&self, execution: &str) {
        let by_id = format!("/executions?search={}", &execution[..11]);
        for (page, expected) in [
            (by_id.as_str(), execution),
            ("/executions?search=no-id", "No matching results"),
            ("/deployments?search=small", "3 deployments found"),
            ("/deployments?search=copy", "More than 50 deployments found"),
            ("/deployments?search=copy&from=50", "from=100"),
            ("/events?search=check", "checked"),
            ("/events?search=missing", "Search the whole log"),
            ("/events?search=install&scope=all", execution),
            ("/deployments/app?show=log&search=check", "checked"),
        ] {
            let html = self.get(page).await;
            assert!(html.contains(expected), "{page} lacks {expected:?}: {html}");
        }
    }

    /// Returns every page, and the tabs, filters and orders that each one links to.
    pub(super) async fn all_pages(&self, execution: &str) -> BTreeSet<String> {
        let mut pages = BTreeSet::from(FORM_TARGETS.map(str::to_owned));
        for page in routed_pages(execution) {
            let html = self.get(&page).await;
            for link in html.split("href=\"").skip(1) {
                let target = link.split(['"', '#']).next().unwrap();
                let target = target.strip_prefix(&format!("{TENANT_URL}{page}")).unwrap_or(target);
                // The API reference has a link for each route, and hiding a column changes no query.
                if target.starts_with('?') && page != "/api" && !target.contains("hide=") {
                    pages.insert(format!("{page}{}", target.replace("&amp;", "&")));
                }
            }
            pages.insert(page);
        }
        pages
    }
}

/// Returns the first string literal in some source code.
fn first_literal(source: &str) -> &str {
    source.split('"').nth(1).unwrap()
}

/// Reads the routes from the console's source code, because a router cannot list them.
fn routed_pages(execution: &str) -> Vec<String> {
    let sources = package_dir().join("../crates/manager/console/src/pages");
    let routes = std::fs::read_to_string(sources.join("mod.rs")).unwrap();
    let mut pages = Vec::new();
    for route in routes.split(".route(").skip(1).filter(|route| route.contains("view(|")) {
        let path = first_literal(route);
        let id = match path.split_once("/{id}") {
            None => "",
            Some(("/deployments", _)) => "app",
            Some(("/blueprints", _)) => "scripted",
            Some(("/executions", _)) => execution,
            Some(("/upload", _)) => "plugins",
            // This route serves the lists of resources, which follow.
            Some(("", _)) => continue,
            Some(_) => panic!("add an object for the new page {path} to this test"),
        };
        let query = if path.ends_with("/run") {
            "?workflow=uninstall"
        } else {
            ""
        };
        pages.push(path.trim_end_matches('/').replace("{id}", id) + query);
    }
    for file in sources.join("resources").read_dir().unwrap() {
        let source = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let entries = source.split("entry: entry(").skip(1);
        pages.extend(entries.map(|entry| first_literal(entry).to_owned()));
    }
    assert!(pages.len() > 30, "the routes were not recognized: {pages:?}");
    pages
}
