//! The web console: server-rendered pages that any node builds from REST API responses.
//!
//! A page calls the REST API with the credentials of the logged-in user. It therefore shows only the data that this
//! user may see, and the API's own checks say which actions are available. The console makes no authorization
//! decisions. Open pages receive live updates: see [`live`].

mod api;
mod assets;
mod change_watcher;
mod cluster_status;
mod components;
mod form_data;
mod formatting;
mod layout;
mod live;
mod login;
mod offer;
mod page_move;
mod pages;
mod pending_login;
mod permissions;
mod render_budget;
mod runbook;
mod single_sign_on;
mod status_icons;
mod value_text;
mod visitor;

use axum::Router;
use axum::response::Redirect;
use axum::routing::get;
use conclave_auth::Oidc;
use conclave_net::{EncryptionKey, NetError};
use conclave_runtime::Tasks;
use conclave_store::Store;
use conclave_types::Credential;
use tokio::sync::watch;

use crate::change_watcher::ChangeWatcher;
use crate::cluster_status::ClusterStatusCache;
use crate::page_move::Passes;
use crate::pending_login::PendingLoginCookies;
use crate::render_budget::RenderBudget;

/// Whether this node can currently serve writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteAvailability {
    /// Writes are being served.
    Serving,
    /// Writes are paused while the next primary is elected.
    Electing,
    /// Writes are paused while the new primary is promoted.
    Promoting,
    /// This node cannot reach a quorum.
    NoQuorum,
}

/// The services that the console depends on.
pub struct ConsoleOptions {
    /// The REST API router, which serves `/api/v3.1`.
    pub rest: Router,
    /// The client for single sign-on.
    pub oidc: Oidc,
    /// The cluster status router, which serves `/v1/cluster/status`.
    pub status: Router,
    /// This node's write availability. Changes are sent to open pages immediately.
    pub write_availability: watch::Receiver<WriteAvailability>,
    /// The database, which is polled for changes.
    pub store: Store,
    /// A secret that all nodes of the cluster share.
    /// The keys for passes and pending logins are derived from it.
    pub secret: Credential,
}

#[derive(Clone)]
struct Console {
    rest: Router,
    cluster: ClusterStatusCache,
    changes: ChangeWatcher,
    passes: Passes,
    oidc: Oidc,
    pending_logins: PendingLoginCookies,
    budget: RenderBudget,
    write_availability: watch::Receiver<WriteAvailability>,
}

/// Returns the HTML in which the console shows the cluster's health and its causes.
pub fn render_verdict(status: &conclave_status::ClusterStatus) -> String {
    let mut html = pages::render_cluster_status(status).into_string();
    html += &pages::render_causes(status).into_string();
    html
}

/// Starts the console and returns the routes under `/console` and the redirects to it.
///
/// # Errors
/// Fails if no key can be derived from the secret.
pub fn start(options: ConsoleOptions, tasks: &Tasks) -> Result<Router, NetError> {
    let key = blake3::derive_key("conclave console pass", options.secret.expose().as_bytes());
    let login_key = blake3::derive_key("conclave pending login", options.secret.expose().as_bytes());
    let cluster = ClusterStatusCache::new(options.status);
    let console = Console {
        changes: ChangeWatcher::watch(options.store, cluster.clone(), tasks),
        cluster,
        rest: options.rest,
        budget: RenderBudget::new(),
        write_availability: options.write_availability,
        oidc: options.oidc,
        pending_logins: PendingLoginCookies(EncryptionKey::from_bytes(&login_key)?),
        passes: Passes(EncryptionKey::from_bytes(&key)?),
    };
    let redirect_home = || get(|| async { Redirect::to(visitor::HOME) });
    let router = Router::new()
        .route("/", redirect_home())
        .route("/stage", redirect_home())
        .merge(page_move::routes())
        .merge(assets::routes())
        .merge(runbook::routes())
        .merge(login::routes())
        .merge(single_sign_on::routes())
        .merge(pages::routes())
        .with_state(console);
    Ok(router)
}
