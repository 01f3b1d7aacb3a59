//! The console's pages and their form handlers, with one module per page.

mod actions;
mod add_node;
mod affected;
mod api_reference;
mod approval;
mod audit;
mod availability;
mod blueprint;
mod blueprint_files;
mod blueprints;
mod bulk;
mod charts;
mod cluster;
mod cluster_actions;
mod command_line;
mod commands;
mod critical_path;
mod deploy;
mod deployment;
mod deployment_edit;
mod deployments;
mod disk_space;
mod events;
mod execution;
mod execution_group;
mod executions;
mod failover_history;
mod get_started;
mod host_metrics;
mod inputs;
mod instances;
mod lists;
mod log;
mod loss;
mod multipart;
mod overview;
mod password;
mod placement;
mod policies;
mod resources;
mod resume;
mod run;
mod search;
mod timeline;
mod topology;
mod update;
mod upload;
mod upload_file;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get};
use futures::FutureExt;
use http::{HeaderMap, StatusCode};
use maud::html;

pub(crate) use self::cluster::{render_causes, render_status as render_cluster_status};
pub(crate) use self::resources::menu_entries;
use crate::Console;
use crate::live::{self, Render};
use crate::visitor::{HOME, Visitor, tenant_url};

/// Returns the routes of all pages. Forms post to the URL of a page, so that the same URL can be opened again with GET.
pub(crate) fn routes() -> Router<Console> {
    let tenant_routes = Router::new()
        .route(
            "/",
            view(|visitor| overview::page(visitor).boxed()).post(get_started::submit),
        )
        .route("/bulk", view(|visitor| bulk::page(visitor).boxed()).post(bulk::submit))
        .route(
            "/cluster/invite",
            view(|visitor| add_node::page(visitor).boxed()).post(add_node::submit),
        )
        .route("/deployments", view(|visitor| deployments::page(visitor).boxed()))
        .route(
            "/deployments/{id}",
            view(|visitor| deployment::page(visitor).boxed())
                .post(|visitor, fields| actions::delete(visitor, "deployments", fields)),
        )
        .route(
            "/deployments/{id}/run",
            view(|visitor| run::page(visitor).boxed()).post(run::submit),
        )
        .route(
            "/deployments/{id}/update",
            view(|visitor| update::page(visitor).boxed()).post(update::submit),
        )
        .route(
            "/deployments/{id}/edit",
            view(|visitor| deployment_edit::page(visitor).boxed()).post(deployment_edit::submit),
        )
        .route(
            "/deployments/{id}/policies",
            get(policies::redirect_to_tab).post(policies::submit),
        )
        .route("/audit", view(|visitor| audit::page(visitor).boxed()))
        .route(
            "/password",
            view(|visitor| password::page(visitor).boxed()).post(password::submit),
        )
        .route(
            "/cli",
            view(|visitor| command_line::page(visitor).boxed()).post(command_line::submit),
        )
        .route("/log.txt", get(log::download))
        .route("/cluster/drills/{id}", get(failover_history::drill_report))
        .route(
            "/blueprints/{id}/archive",
            get(|visitor| actions::download(visitor, "blueprints")),
        )
        .route(
            "/executions",
            view(|visitor| executions::page(visitor).boxed()).post(execution_group::submit),
        )
        .route(
            "/executions/{id}",
            view(|visitor| execution::page(visitor).boxed()).post(execution::submit),
        )
        .route("/executions/{id}/resume", view(|visitor| resume::page(visitor).boxed()))
        .route(
            "/api",
            view(|visitor| api_reference::page(visitor).boxed()).post(api_reference::submit),
        )
        .route("/find", view(|visitor| search::page(visitor).boxed()))
        .route("/go", get(search::go))
        .route(
            "/snapshots/{id}",
            get(|visitor| actions::download(visitor, "snapshots")),
        )
        .route(
            "/log-bundles/{id}",
            get(|visitor| actions::download(visitor, "log-bundles")),
        )
        .route("/events", view(|visitor| events::page(visitor).boxed()))
        .route("/blueprints", view(|visitor| blueprints::page(visitor).boxed()))
        .route(
            "/blueprints/{id}",
            view(|visitor| blueprint::page(visitor).boxed())
                .post(|visitor, fields| actions::delete(visitor, "blueprints", fields)),
        )
        .route(
            "/blueprints/{id}/deploy",
            view(|visitor| deploy::page(visitor).boxed()).post(deploy::submit),
        )
        // The REST API enforces the upload size limit.
        .route(
            "/upload",
            view(|visitor| upload::page(visitor).boxed())
                .post(upload::submit)
                .layer(DefaultBodyLimit::disable()),
        )
        .route(
            "/upload/{id}",
            view(|visitor| upload_file::page(visitor).boxed())
                .post(upload_file::submit)
                .layer(DefaultBodyLimit::disable()),
        )
        .route(
            "/cluster",
            view(|visitor| cluster::page(visitor).boxed()).post(cluster_actions::submit),
        )
        .route(
            "/{id}",
            view(|visitor| resources::page(visitor).boxed()).post(resources::submit),
        );
    Router::new()
        .route(HOME, get(home))
        .nest(&format!("{HOME}/tenants/{{tenant}}"), tenant_routes)
}

fn view(render: Render) -> MethodRouter<Console> {
    get(move |visitor: Arc<Visitor>, headers: HeaderMap| live::serve_page(visitor, headers, render))
}

/// Redirects to `default_tenant` if the user can access it, and otherwise to the user's first tenant.
async fn home(visitor: Arc<Visitor>) -> Response {
    let names = visitor.api.names("/tenants", "name");
    let names = visitor.console.cluster.unless_database_is_down(names).await;
    let Some(names) = names else {
        return Redirect::to(&tenant_url("default_tenant", "/cluster")).into_response();
    };
    let names = match names {
        Ok(names) => names,
        Err(error) => return live::error_response(&visitor, &error).await,
    };

    let preferred = names.iter().find(|name| **name == "default_tenant").or(names.first());
    if let Some(tenant) = preferred {
        return Redirect::to(&tenant_url(tenant, "")).into_response();
    }
    let advice = html! { main.alone {
        h1 { "No access yet" }
        form.form method="post" action="/console/logout" {
            p { "You have no role in any tenant. Ask an administrator to assign one, and then reload this page." }
            button { "Log out" }
        }
    } };
    live::document_response(StatusCode::FORBIDDEN, crate::login::page(advice))
}
