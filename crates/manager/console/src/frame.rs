//! What stands around every page: where one is, how the cluster is, who one is.

use maud::{Markup, html};
use serde_json::Value;

use crate::api::{Refused, items, text};
use crate::marks::{self, Mark};
use crate::pages::{Kind, kinds};
use crate::rights::Rights;
use crate::visitor::{Visitor, tenant_address};

/// What a page is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    Overview,
    Deployments,
    Executions,
    Events,
    Blueprints,
    Resources,
    Access,
    Cluster,
}

pub(crate) const TABS: [(Tab, &str, &str); 5] = [
    (Tab::Overview, "Overview", ""),
    (Tab::Deployments, "Deployments", "/deployments"),
    (Tab::Executions, "Executions", "/executions"),
    (Tab::Events, "Events", "/events"),
    (Tab::Blueprints, "Blueprints", "/blueprints"),
];

/// A page without its surroundings.
pub(crate) struct Page {
    /// Of the window.
    pub(crate) title: String,
    pub(crate) tab: Option<Tab>,
    pub(crate) main: Markup,
    /// Whether something on it is under way, so that it is likely to change.
    pub(crate) shows_work: bool,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, tab: Tab, main: Markup) -> Self {
        Self {
            title: title.into(),
            tab: Some(tab),
            main,
            shows_work: false,
        }
    }

    pub(crate) fn showing_work(self, shows_work: bool) -> Self {
        Self { shows_work, ..self }
    }
}

/// In place of a page that there is not.
pub(crate) fn refusal(refused: &Refused) -> Page {
    let title = match refused.status.as_u16() {
        404 => "Not found, or not yours",
        403 => "You may not see this",
        503 => "The manager can't answer now",
        _ => "This did not work",
    };
    Page {
        title: title.to_owned(),
        tab: None,
        shows_work: false,
        main: html! {
            div.head { div { h1 { (title) } p { (refused) } } }
        },
    }
}

/// A page with its surroundings.
pub(crate) struct Framed {
    pub(crate) title: String,
    /// All that is between the tags of the body.
    pub(crate) html: Markup,
    /// Where the nodes of the cluster serve pages.
    pub(crate) nodes: Vec<String>,
    /// Whether it tells what came of a request, so that nothing takes its place.
    pub(crate) is_still: bool,
    pub(crate) shows_work: bool,
}

/// The addresses of all nodes, that of the one which answers too.
pub(crate) fn nodes(cluster: &Value) -> Vec<String> {
    let address = |node: &Value| match (text(node, "address"), node["ports"]["rest"].as_u64()) {
        ("", _) | (_, None) => None,
        (address, Some(443)) => Some(format!("https://{address}")),
        (address, Some(port)) => Some(format!("https://{address}:{port}")),
    };
    cluster["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(address)
        .collect()
}

pub(crate) async fn frame(visitor: &Visitor, page: Page) -> Framed {
    let (cluster, tenants, rights) = tokio::join!(
        visitor.console.cluster.at_hand(),
        visitor.api.get("/tenants", &[("_include", "name")]),
        visitor.rights(),
    );
    // A bar that lacks something is better than no page.
    let tenants = tenants.unwrap_or_default();
    let rights = rights.ok();
    let username = rights.map_or("", |rights| &rights.username);
    let here = |tab: Tab| (page.tab == Some(tab)).then_some("page");
    let html = html! {
        (marks::shapes())
        a.skip.button href="#main" { "To the content" }
        header.bar {
            a.brand href=(visitor.at("")) { "Conclave" }
            button.burger popovertarget="nav" { "Menu" }
            nav.nav #nav popover aria-label="Main" {
                @for (tab, name, address) in TABS {
                    a href=(visitor.at(address)) aria-current=[here(tab)] { (name) }
                }
                (menu(visitor, rights, "Resources", Tab::Resources, here(Tab::Resources)))
                (menu(visitor, rights, "Access", Tab::Access, here(Tab::Access)))
                a href=(visitor.at("/cluster")) aria-current=[here(Tab::Cluster)] { "Cluster " (trio(&cluster)) }
            }
            p.notice role="status" { @if visitor.is_away { "Now through " (text(&cluster, "answered_by")) } }
            button.quiet.wideonly type="button" popovertarget="go-to" { "Go to " kbd { "Ctrl K" } }
            details.drop name="menu" {
                summary.dim { (visitor.tenant) " / " (username) }
                div.menu.end {
                    @for tenant in items(&tenants).iter().map(|tenant| text(tenant, "name")) {
                        @if tenant != visitor.tenant {
                            a href=(tenant_address(tenant, "")) { "To tenant " (tenant) }
                        }
                    }
                    a href=(visitor.at("/api")) { "REST API" }
                    button type="button" popovertarget="keys" { "Keys" }
                    button type="button" data-theme-switch { "Light or dark" }
                    form method="post" action="/console/logout" { button { "Log out" } }
                }
            }
        }
        main #main { (page.main) }
        // The script writes these.
        footer #ways data-own { p role="status" {} p.sr role="status" {} div {} }
        (keys(visitor))
    };
    Framed {
        title: page.title,
        html,
        nodes: nodes(&cluster),
        is_still: visitor.has_sent,
        shows_work: page.shows_work,
    }
}

const KEYS: [(&str, &str); 8] = [
    ("Ctrl K", "go to anything"),
    ("/", "search this page"),
    ("j, k", "next and previous row"),
    ("g d", "deployments"),
    ("g e", "executions"),
    ("g b", "blueprints"),
    ("g c", "cluster"),
    ("?", "these keys"),
];

/// What keys open.
fn keys(visitor: &Visitor) -> Markup {
    html! {
        form.sure.field #go-to popover action=(visitor.at("/go")) role="search" {
            label for="wanted" { "Go to a deployment, blueprint or page" }
            input #wanted name="search" autocomplete="off" required autofocus;
        }
        section.sure #keys popover aria-label="Keys" {
            dl.pairs.keys { @for (key, words) in KEYS { dt { kbd { (key) } } dd { (words) } } }
            label.tick.row { input #single-keys type="checkbox" checked; "Use single keys" }
        }
    }
}

/// The pages of things that the visitor may see.
fn menu(visitor: &Visitor, rights: Option<&Rights>, title: &str, tab: Tab, current: Option<&str>) -> Markup {
    let seen = |kind: &&Kind| kind.tab == tab && rights.is_some_and(|rights| rights.may(kind.may));
    let kinds: Vec<&Kind> = kinds().filter(seen).collect();
    html! {
        @if !kinds.is_empty() {
            details.drop name="menu" aria-current=[current] {
                summary { (title) }
                div.menu { @for kind in kinds { a href=(visitor.at(kind.path)) { (kind.title) } } }
            }
        }
    }
}

/// A mark for each node.
fn trio(cluster: &Value) -> Markup {
    let nodes = cluster["nodes"].as_array().into_iter().flatten();
    html! {
        span.trio {
            @for node in nodes {
                @let (mark, words) = of_node(node);
                (mark.says(&format!("{} {words}", text(node, "name"))))
            }
        }
    }
}

/// How a node is.
pub(crate) fn of_node(node: &Value) -> (Mark, &'static str) {
    match text(node, "status") {
        "healthy" => (Mark::Run, "is well"),
        "degraded" => (Mark::Drift, "lacks something"),
        _ => (Mark::Ill, "does not serve"),
    }
}
