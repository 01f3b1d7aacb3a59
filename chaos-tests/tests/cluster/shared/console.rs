//! Every page as every role: nothing is offered that is refused, and everybody can read and use what there is.

use std::collections::BTreeSet;

use conclave_chaos_tests::{Quiet, TestCluster, call, package_dir};
use conclave_localcluster::run_demo;
use serde_json::{Value, json};

use crate::console::browser::{Browser, Rules};

const ROLES: [&str; 4] = ["viewer", "operations", "user", "manager"];
const PASSWORD: &str = "secret-enough";
const TENANT: &str = "/console/tenants/console";

/// Fetches a page and returns its status and its links within the tenant, without the parameters that only filter or paginate.
/// The server renders all links, so parsing the HTML finds them much faster than loading the page.
const FETCH_LINKS: &str = "
    const [page, tenant] = JSON.parse(given);
    const request = Object.assign(new XMLHttpRequest(), { responseType: 'document' });
    request.open('GET', page);
    await new Promise((onload, onerror) => Object.assign(request, { onload, onerror }).send());
    const links = [...request.response.querySelectorAll('a[href]:not([download])')]
        .map((link) => new URL(link.getAttribute('href'), request.responseURL))
        .filter((url) => url.pathname.startsWith(tenant));
    for (const url of links) {
        for (const name of ['search', 'from', 'level', 'status', 'node', 'instance', 'span']) url.searchParams.delete(name);
    }
    return [request.status, links.map((url) => url.pathname + url.search)];";

impl Browser {
    /// Follows all that the visitor is offered. Answers the pages, with one for each kind of thing.
    fn explore(&self) -> BTreeSet<String> {
        let (mut seen, mut next) = (BTreeSet::new(), vec![TENANT.to_owned()]);
        while let Some(page) = next.pop() {
            if !seen.insert(page.clone()) {
                continue;
            }
            let fetched = self.ask(FETCH_LINKS, &json!([page, TENANT]).to_string());
            let (status, links): (u16, Vec<String>) = serde_json::from_value(fetched).unwrap();
            assert_eq!(status, 200, "{page} is offered");
            next.extend(links);
        }
        seen
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_role_is_offered_what_it_may_do_and_can_read_it() {
    let test = TestCluster::shared("console").await;
    let (client, admin) = (test.client(1), test.cluster.admin());
    let example = package_dir().join("../docs/examples/hello-world");
    let inputs = json!({"work_dir": test.dir().join("page")});
    run_demo(&client, &example, inputs, &Quiet).await.unwrap();
    let make = async |method: &str, path: &str, body: Value| {
        call(&client, method, &format!("/api/v3.1{path}"), body).await.unwrap();
    };
    make("PUT", "/secrets/pass", json!({"value": "swordfish"})).await;
    make("PUT", "/sites/north", json!({"location": "52.5, 13.4"})).await;
    make("PUT", "/snapshots/monday", json!({})).await;
    for role in ROLES {
        make("PUT", "/users", json!({"username": role, "password": PASSWORD})).await;
        let member = json!({"tenant_name": "console", "username": role, "role": role});
        make("PUT", "/tenants/users", member).await;
    }
    let browser = Browser::start();
    let base = test.cluster.node(1).rest;
    let people = ROLES.map(|role| (role, PASSWORD));
    let people = people
        .into_iter()
        .chain([(admin.username.as_str(), admin.password.as_str())]);
    let mut pages = BTreeSet::new();
    for (name, password) in people {
        browser.log_in(&format!("{base}{TENANT}"), name, password);
        browser.shows(".bar", name);
        let offered = browser.explore();
        let may_upload = offered.contains(&format!("{TENANT}/upload"));
        assert_eq!(
            may_upload,
            !["viewer", "operations"].contains(&name),
            "{name}: {offered:?}"
        );
        assert!(offered.is_superset(&pages), "{name} is offered less than who may less");
        pages = offered;
    }

    // The administrator has seen all of them. Workflows have one form.
    pages.retain(|page| !page.contains("workflow=") || page.ends_with("=scale"));
    let mut barriers = Vec::new();
    for (number, page) in pages.iter().enumerate() {
        browser.go(&format!("{base}{page}"));
        // The theme changes only colours, and the width changes only the layout.
        for (theme, width, rules) in [
            ("light", 1280, Rules::All),
            ("dark", 1280, Rules::Colors),
            ("light", 320, Rules::ExceptColors),
        ] {
            browser.resize(width, 760);
            let is_cut = browser.ask(
                "root.dataset.theme = given; return root.scrollWidth > innerWidth;",
                theme,
            );
            browser.photograph_into("CONCLAVE_ALL_PICTURES", &format!("{theme}-{width}-{number:02}"));
            let found = browser.violations(rules);
            if is_cut == true || !found.is_empty() {
                barriers.push(format!(
                    "{page}, {theme}, {width}: wider than the window: {is_cut}; {found:#?}"
                ));
            }
        }
    }
    assert!(barriers.is_empty(), "{}", barriers.join("\n"));
    assert_eq!(browser.complaints(), Vec::<String>::new());
    browser.resize(1280, 660);
    for (name, page) in [("overview", ""), ("deployment", "/deployments/hello-world?node=page")] {
        browser.go(&format!("{base}{TENANT}{page}"));
        browser.photograph(name);
    }
}
