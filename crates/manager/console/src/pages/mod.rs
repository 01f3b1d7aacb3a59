//! The pages: one file for each, and what they do.

mod actions;
mod blueprint;
mod blueprints;
mod bulk;
mod charts;
mod cluster;
mod commands;
mod deploy;
mod deployment;
mod deployments;
mod events;
mod execution;
mod executions;
mod find;
mod first_steps;
mod inputs;
mod instances;
mod invite;
mod lists;
mod log;
mod overview;
mod routes;
mod run;
mod switches;
mod things;
mod topology;
mod upload;

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get};
use futures::FutureExt;
use http::{HeaderMap, Method, StatusCode, header};

pub(crate) use self::things::{Kind, kinds};
use crate::Console;
use crate::api::{items, text};
use crate::live::{self, Render};
use crate::pass::PASS;
use crate::visitor::{HOME, Visitor, tenant_address};

/// What is sent goes to the address of a page, so that it can be opened again.
pub(crate) fn routes() -> Router<Console> {
    let of_tenant = Router::new()
        .route(
            "/",
            view(|visitor| overview::page(visitor).boxed()).post(first_steps::take),
        )
        .route("/bulk", view(|visitor| bulk::page(visitor).boxed()).post(bulk::take))
        .route(
            "/cluster/invite",
            view(|visitor| invite::page(visitor).boxed()).post(invite::take),
        )
        .route("/deployments", view(|visitor| deployments::page(visitor).boxed()))
        .route(
            "/deployments/{id}",
            view(|visitor| deployment::page(visitor).boxed()).post(|visitor| actions::delete(visitor, "deployments")),
        )
        .route(
            "/deployments/{id}/run",
            view(|visitor| run::page(visitor).boxed()).post(run::take),
        )
        .route("/executions", view(|visitor| executions::page(visitor).boxed()))
        .route(
            "/executions/{id}",
            view(|visitor| execution::page(visitor).boxed()).post(actions::act),
        )
        .route("/api", view(|visitor| routes::page(visitor).boxed()))
        .route("/find", view(|visitor| find::page(visitor).boxed()))
        .route("/go", get(find::go))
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
            view(|visitor| blueprint::page(visitor).boxed()).post(|visitor| actions::delete(visitor, "blueprints")),
        )
        .route(
            "/blueprints/{id}/deploy",
            view(|visitor| deploy::page(visitor).boxed()).post(deploy::take),
        )
        // The API says how much it takes.
        .route(
            "/upload",
            view(|visitor| upload::page(visitor).boxed())
                .post(upload::take)
                .layer(DefaultBodyLimit::disable()),
        )
        .route(
            "/cluster",
            view(|visitor| cluster::page(visitor).boxed()).post(actions::change_cluster),
        )
        .route(
            "/{id}",
            view(|visitor| things::page(visitor).boxed()).post(things::take),
        )
        .layer(from_fn(across));
    Router::new()
        .route(HOME, get(home))
        .nest(&format!("{HOME}/tenants/{{tenant}}"), of_tenant)
}

/// Pages of other nodes may ask here with a pass. Nothing else comes along with such a request, so that it needs no more care.
async fn across(request: Request, next: Next) -> Response {
    let allowed = [
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            "conclave-pass, conclave-shown, content-type",
        ),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, "conclave-pass, conclave-nodes"),
        (header::ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    if request.method() == Method::OPTIONS {
        return (StatusCode::NO_CONTENT, allowed).into_response();
    }
    let has_pass = request.headers().contains_key(PASS);
    let answer = next.run(request).await;
    if has_pass {
        (allowed, answer).into_response()
    } else {
        answer
    }
}

fn view(render: Render) -> MethodRouter<Console> {
    get(move |visitor: Arc<Visitor>, headers: HeaderMap| live::answer(visitor, headers, render))
}

/// The first tenant that the visitor has a role in.
async fn home(visitor: Arc<Visitor>) -> Response {
    let tenants = match visitor.api.get("/tenants", &[("_include", "name")]).await {
        Ok(tenants) => tenants,
        Err(refused) => return live::refusal(&visitor, &refused).await,
    };
    let names: Vec<&str> = items(&tenants).iter().map(|tenant| text(tenant, "name")).collect();
    let usual = names.iter().find(|name| **name == "default_tenant").or(names.first());
    Redirect::to(&tenant_address(usual.unwrap_or(&"default_tenant"), "")).into_response()
}
