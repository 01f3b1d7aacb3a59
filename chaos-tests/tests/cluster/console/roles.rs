//! Every page as every role: nothing is offered that is refused, and everybody can read and use what there is.

use std::collections::BTreeSet;

use conclave_chaos_tests::{TestCluster, call, package_dir};
use conclave_localcluster::run_demo;
use serde_json::{Value, json};

use super::Silent;
use super::browser::Browser;

const ROLES: [&str; 4] = ["viewer", "operations", "user", "manager"];
const PASSWORD: &str = "secret-enough";
const TENANT: &str = "/console/tenants/default_tenant";

/// The ways on from a page, as its visitor sees them: pages of the tenant, without what only narrows or turns them.
const WAYS: &str = "return [...document.querySelectorAll('a[href]:not([download])')].map((link) => new URL(link.getAttribute('href'), location.href)).filter((way) => way.pathname.startsWith(given)).map((way) => { for (const name of ['search', 'from', 'level', 'status', 'node', 'instance', 'span']) way.searchParams.delete(name); return way.pathname + way.search; });";

impl Browser {
    /// Follows all that the visitor is offered. Answers the pages, with one for each kind of thing.
    fn explore(&self, base: &str) -> BTreeSet<String> {
        let (mut seen, mut next) = (BTreeSet::new(), vec![TENANT.to_owned()]);
        while let Some(page) = next.pop() {
            if !seen.insert(page.clone()) {
                continue;
            }
            let status = self.run("return (await page.goto(a)).status()", &[&format!("{base}{page}")]);
            assert_eq!(status, 200, "{page} is offered");
            let ways = self.ask(WAYS, TENANT);
            let ways = ways.as_array().unwrap_or_else(|| panic!("{page}: {ways}"));
            next.extend(ways.iter().map(|way| way.as_str().unwrap().to_owned()));
        }
        seen
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_role_is_offered_what_it_may_do_and_can_read_it() {
    let test = TestCluster::three().await;
    let (client, admin) = (test.client(1), test.cluster.admin());
    let example = package_dir().join("../docs/examples/hello-world");
    run_demo(&client, &example, json!({}), &Silent).await.unwrap();
    let make = async |method: &str, path: &str, body: Value| {
        call(&client, method, &format!("/api/v3.1{path}"), body).await.unwrap();
    };
    make("PUT", "/secrets/pass", json!({"value": "swordfish"})).await;
    make("PUT", "/sites/north", json!({"location": "52.5, 13.4"})).await;
    make("PUT", "/snapshots/monday", json!({})).await;
    for role in ROLES {
        make("PUT", "/users", json!({"username": role, "password": PASSWORD})).await;
        let member = json!({"tenant_name": "default_tenant", "username": role, "role": role});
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
        let offered = browser.explore(&base);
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
        for (theme, width) in [("light", 1280), ("dark", 1280), ("light", 320)] {
            browser.resize(width, 760);
            let is_cut = browser.ask(
                "root.dataset.theme = given; return root.scrollWidth > innerWidth;",
                theme,
            );
            browser.photograph_into("CONCLAVE_ALL_PICTURES", &format!("{theme}-{width}-{number:02}"));
            let found = browser.barriers();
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
