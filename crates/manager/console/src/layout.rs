//! The layout around every page: navigation, cluster health and the user menu.

use conclave_status::ClusterStatus;
use maud::{Markup, html};

use crate::api::ApiError;
use crate::components::status_line;
use crate::page_move::Departure;
use crate::pages::menu_entries;
use crate::permissions::Permissions;
use crate::status_icons::{self, StatusIcon, node_status};
use crate::visitor::{Visitor, tenant_url};

/// The navigation section that a page belongs to.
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

/// A page's content, without the layout.
pub(crate) struct Page {
    /// Title of the browser window.
    pub(crate) title: String,
    pub(crate) tab: Option<Tab>,
    pub(crate) main: Markup,
    /// Whether the page shows work in progress and is therefore likely to change.
    pub(crate) is_active: bool,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, tab: Tab, main: Markup) -> Self {
        Self {
            title: title.into(),
            tab: Some(tab),
            main,
            is_active: false,
        }
    }

    pub(crate) fn with_activity(self, is_active: bool) -> Self {
        Self { is_active, ..self }
    }
}

/// Builds the error page for a failed request.
pub(crate) fn error_page(error: &ApiError) -> Page {
    let is_maintenance = error
        .body
        .as_ref()
        .is_some_and(|body| body.error_code == conclave_model::ErrorCode::InMaintenance);
    let title = match error.status.as_u16() {
        _ if is_maintenance => "Maintenance mode",
        404 => "Not found",
        403 => "Access denied",
        503 => "Service unavailable",
        _ => "Request failed",
    };
    Page {
        title: title.to_owned(),
        tab: None,
        is_active: false,
        main: html! {
            div.head {
                div {
                    h1 { (title) }
                    @if is_maintenance {
                        p { "An administrator can end it on the Cluster page." }
                    } @else {
                        p { (error) }
                    }
                }
            }
        },
    }
}

/// A page including its layout.
pub(crate) struct RenderedPage {
    pub(crate) title: String,
    /// The content of the `body` element.
    pub(crate) html: Markup,
    pub(crate) departure: Option<Departure>,
    /// Whether the page shows the result of a form submission, which live updates must not replace.
    pub(crate) is_static: bool,
    pub(crate) is_active: bool,
}

pub(crate) async fn render_layout(visitor: &Visitor, page: Page) -> RenderedPage {
    let statuses = &visitor.console.cluster;
    let account = async { tokio::join!(visitor.api.names("/tenants", "name"), visitor.permissions()) };
    let (cluster, account) = tokio::join!(statuses.status_or_stale(), statuses.unless_database_is_down(account));
    // Errors are ignored here, because an incomplete top bar is better than no page.
    let (tenants, permissions) = account.unzip();
    let tenants = tenants.and_then(Result::ok).unwrap_or_default();
    let permissions = permissions.and_then(Result::ok);
    let cluster = cluster.as_deref();
    let username = permissions.map_or("", |permissions| &permissions.username);
    let aria_current = |tab: Tab| (page.tab == Some(tab)).then_some("page");
    let html = html! {
        (status_icons::sprite())
        a.skip.button href="#main" { "Skip to content" }
        header.bar {
            a.brand href=(visitor.page_url("")) { "Conclave" }
            button.burger popovertarget="nav" { "Menu" }
            nav.nav #nav popover aria-label="Main" {
                @for (tab, name, address) in TABS {
                    a href=(visitor.page_url(address)) aria-current=[aria_current(tab)] { (name) }
                }
                (render_menu(visitor, permissions, "Resources", Tab::Resources, aria_current(Tab::Resources)))
                (render_menu(visitor, permissions, "Access", Tab::Access, aria_current(Tab::Access)))
                a href=(visitor.page_url("/cluster")) aria-current=[aria_current(Tab::Cluster)] {
                    "Cluster "
                    (render_node_icons(cluster))
                }
            }
            button.quiet.wideonly type="button" popovertarget="go-to" { "Search " kbd { "Ctrl K" } }
            details.drop name="menu" {
                summary.dim { (visitor.tenant) @if !username.is_empty() { " / " (username) } }
                div.menu.end {
                    @for tenant in &tenants {
                        @if *tenant != visitor.tenant {
                            a href=(tenant_url(tenant, "")) { "Switch to " (tenant) }
                        }
                    }
                    a href=(visitor.page_url("/password")) { "Change password" }
                    a href=(visitor.page_url("/cli")) { "Command line" }
                    a href="/ca.pem" download { "Download CA certificate" }
                    a href=(visitor.page_url("/api")) { "REST API" }
                    button type="button" popovertarget="keys" { "Keyboard shortcuts" }
                    button type="button" data-theme-switch { "Toggle theme" }
                    form method="post" action="/console/logout" data-once { button { "Log out" } }
                }
            }
        }
        main #main {
            @if cluster.is_some_and(|cluster| cluster.held) { (render_hold()) }
            (page.main)
        }
        // The script fills these elements.
        footer #ways data-own {
            p #age role="status" {}
            p.sr #announced role="status" {}
            p.notice #notice role="status" {}
            div #unreachable {}
        }
        (render_shortcut_popovers(visitor))
    };
    RenderedPage {
        title: page.title,
        html,
        departure: cluster.and_then(|cluster| Departure::new(visitor, cluster)),
        is_static: visitor.is_submission,
        is_active: page.is_active,
    }
}

fn render_hold() -> Markup {
    let details = html! {
        "It was restored from a backup. Unfinished executions, schedules, policies and hooks do not run until an "
        "operator runs " code { "conclave backup claim" } " or " code { "conclave backup hold release --all" } ". "
        "Workflows that you start do run, against the original cluster's resources."
    };
    let line = status_line(StatusIcon::Warning, "This cluster is held.", details);
    html! { section.alert #hold aria-label="Restore hold" { (line) } }
}

const SHORTCUTS: [(&str, &str); 8] = [
    ("Ctrl K", "Search deployments, blueprints, executions and pages"),
    ("/", "Search this page"),
    ("j, k", "Next or previous row"),
    ("g d", "Go to Deployments"),
    ("g e", "Go to Executions"),
    ("g b", "Go to Blueprints"),
    ("g c", "Go to Cluster"),
    ("?", "Show keyboard shortcuts"),
];

/// Renders the popovers that keyboard shortcuts open.
fn render_shortcut_popovers(visitor: &Visitor) -> Markup {
    html! {
        form.sure.field #go-to popover action=(visitor.page_url("/go")) role="search" {
            label for="wanted" { "Search deployments, blueprints, executions and pages" }
            input #wanted name="search" autocomplete="off" required autofocus;
            // The script fills in suggestions.
            div #suggestions data-own {}
        }
        section.sure #keys popover aria-label="Keyboard shortcuts" {
            dl.pairs.keys { @for (key, description) in SHORTCUTS { dt { kbd { (key) } } dd { (description) } } }
            label.tick.row { input #single-keys type="checkbox" checked; "Enable single-key shortcuts" }
        }
    }
}

/// Renders a menu of the resource lists that the user may see.
fn render_menu(
    visitor: &Visitor,
    permissions: Option<&Permissions>,
    title: &str,
    tab: Tab,
    current: Option<&str>,
) -> Markup {
    let kinds: Vec<_> = permissions
        .into_iter()
        .flat_map(menu_entries)
        .filter(|entry| entry.tab == tab)
        .collect();
    html! {
        @if !kinds.is_empty() {
            details.drop name="menu" aria-current=[current] {
                summary { (title) }
                div.menu { @for kind in kinds { a href=(visitor.page_url(kind.path)) { (kind.title) } } }
            }
        }
    }
}

/// Renders one status icon per node.
fn render_node_icons(cluster: Option<&ClusterStatus>) -> Markup {
    html! {
        span.trio {
            @if let Some(cluster) = cluster { @for node in &cluster.nodes {
                @let (icon, description) = node_status(cluster, node);
                (icon.with_aria_label(&format!("{}: {description}", node.name)))
            } }
        }
    }
}
