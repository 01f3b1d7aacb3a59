//! Visits every page with every role. No link may lead to a rejected request, and every page must pass the
//! accessibility checks.

use std::collections::BTreeSet;

use conclave_chaos_tests::{Quiet, TestCluster, call, package_dir};
use conclave_localcluster::run_demo;
use serde_json::{Value, json};

use super::browser::{AxeRules, Browser};

const ROLES: [&str; 4] = ["viewer", "operations", "user", "manager"];
const PASSWORD: &str = "secret-enough";
pub(super) const TENANT: &str = "/console/tenants/default_tenant";

/// Fetches a page and returns its status and its links within the tenant, without the parameters that only filter or
/// paginate. The server renders all links, so parsing the HTML finds them much faster than loading the page.
const FETCH_LINKS: &str = "
    const [page, tenant] = JSON.parse(given);
    const request = Object.assign(new XMLHttpRequest(), { responseType: 'document' });
    request.open('GET', page);
    await new Promise((onload, onerror) => Object.assign(request, { onload, onerror }).send());
    const links = [...request.response.querySelectorAll('a[href]:not([download])')]
        .map((link) => new URL(link.getAttribute('href'), request.responseURL))
        .filter((url) => url.pathname.startsWith(tenant));
    for (const url of links) {
        for (const name of ['search', 'from', 'level', 'status', 'node', 'instance', 'span', 'sort', 'key',
            'username', 'deployment_id', 'hide', 'path', 'tenant_name', 'role']) url.searchParams.delete(name);
    }
    return [request.status, links.map((url) => url.pathname + url.search)];";

impl Browser {
    /// Follows every link that the current user is offered, and returns the pages visited. Links that differ only in a
    /// filter count as one page.
    pub(crate) fn crawl(&self) -> BTreeSet<String> {
        self.crawl_where(|_| true)
    }

    pub(crate) fn crawl_where(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let mut seen = BTreeSet::new();
        let mut next = vec![TENANT.to_owned()];
        while let Some(page) = next.pop() {
            if !is_wanted(&page) || !seen.insert(page.clone()) {
                continue;
            }
            let fetched = self.evaluate(FETCH_LINKS, &json!([page, TENANT]).to_string());
            let (status, links): (u16, Vec<String>) = serde_json::from_value(fetched).unwrap();
            assert_eq!(status, 200, "{page} is linked but failed to load");
            next.extend(links);
        }
        seen
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_match_role_permissions_and_are_accessible() {
    check_pages(8).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above checks the other variants on a sample of the pages"]
async fn every_page_is_accessible_in_every_variant() {
    check_pages(1).await;
}

/// Checks every page's accessibility and width. The dark and narrow variants share their styles between all pages, and
/// get the accessibility checks on one page in `sample_interval`.
async fn check_pages(sample_interval: usize) {
    let test = TestCluster::in_process(1).await;
    let client = test.client(1);
    let admin = test.cluster.admin();
    let example = package_dir().join("../docs/examples/hello-world");
    let inputs = json!({"work_dir": test.dir().join("page")});
    run_demo(&client, &example, inputs, &Quiet).await.unwrap();
    let request = async |method: &str, path: &str, body: Value| {
        call(&client, method, &format!("/api/v3.1{path}"), body).await.unwrap();
    };
    request("PUT", "/secrets/pass", json!({"value": "swordfish"})).await;
    request("PUT", "/sites/north", json!({"location": "52.5, 13.4"})).await;
    request("PUT", "/snapshots/monday", json!({})).await;
    for role in ROLES {
        request("PUT", "/users", json!({"username": role, "password": PASSWORD})).await;
        let member = json!({"tenant_name": "default_tenant", "username": role, "role": role});
        request("PUT", "/tenants/users", member).await;
    }
    let browser = Browser::start();
    let base = test.cluster.node(1).rest;
    let users = ROLES.map(|role| (role, PASSWORD));
    let users = users
        .into_iter()
        .chain([(admin.username.as_str(), admin.password.expose())]);
    let mut pages = BTreeSet::new();
    for (name, password) in users {
        browser.log_in(&format!("{base}{TENANT}"), name, password);
        browser.wait_for_text(".bar", name);
        let offered = browser.crawl();
        let may_upload = offered.contains(&format!("{TENANT}/upload"));
        assert_eq!(
            may_upload,
            !["viewer", "operations"].contains(&name),
            "{name}: {offered:?}"
        );
        assert!(
            offered.is_superset(&pages),
            "{name} sees fewer pages than a less privileged role"
        );
        pages = offered;
    }

    // The administrator came last and saw every page. All workflows share one form, so only `scale` is checked.
    pages.retain(|page| !page.contains("workflow=") || page.ends_with("=scale"));
    pages.retain(|page| !page.contains("file=") || page.ends_with("=blueprint.yaml"));
    let mut failures = Vec::new();
    for (number, page) in pages.iter().enumerate() {
        eprintln!("checking {page}");
        browser.goto(&format!("{base}{page}"));
        // The theme changes only colours, and the width changes only the layout.
        for (theme, width, rules) in [
            ("light", 1280, AxeRules::All),
            ("dark", 1280, AxeRules::Colors),
            ("light", 320, AxeRules::ExceptColors),
        ] {
            browser.resize(width, 760);
            let overflows = browser.evaluate(
                "const root = document.documentElement;
                root.dataset.theme = given;
                return root.scrollWidth > innerWidth;",
                theme,
            );
            browser.screenshot_into("CONCLAVE_ALL_PICTURES", &format!("{theme}-{width}-{number:02}"));
            let is_checked = matches!(rules, AxeRules::All) || number % sample_interval == 0;
            let found = if is_checked {
                browser.violations(rules)
            } else {
                Vec::new()
            };
            if overflows == true || !found.is_empty() {
                failures.push(format!(
                    "{page}, {theme}, {width}: wider than the window: {overflows}; {found:#?}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(browser.page_errors(), Vec::<String>::new());
}
