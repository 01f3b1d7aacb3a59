//! The web console: pages that any node renders, made from what the REST API answers.
//!
//! A page asks the REST API in the name of the user who looks at it. So it shows what that user may see, and offers what the API takes; nothing
//! is decided here. An open page stays up to date: see [`live`].

mod api;
mod assets;
mod budget;
mod changes;
mod cluster;
mod frame;
mod live;
mod login;
mod marks;
mod pages;
mod pass;
mod rights;
mod sent;
mod visitor;
mod words;

use axum::Router;
use axum::response::Redirect;
use axum::routing::get;
use conclave_net::{NetError, SealKey};
use conclave_runtime::Tasks;
use conclave_store::Store;
use tokio::sync::watch;

use crate::budget::Budget;
use crate::changes::Changes;
use crate::cluster::Cluster;
use crate::pass::Passes;

/// Whether this node can write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It can.
    Serving,
    /// Writes wait: the next primary is chosen.
    Choosing,
    /// Writes wait: it takes over.
    Promoting,
    /// This node is out of touch with the majority.
    CutOff,
}

/// What the console is made of.
pub struct ConsoleOptions {
    /// The REST API, with `/api/v3.1`.
    pub rest: Router,
    /// The API of the cluster's status, with `/v1/cluster/status`.
    pub status: Router,
    /// Open pages are told at once.
    pub standing: watch::Receiver<Standing>,
    /// Says when something has changed.
    pub store: Store,
    /// All nodes of the cluster have the same, and nobody else has it.
    pub secret: String,
}

#[derive(Clone)]
struct Console {
    rest: Router,
    cluster: Cluster,
    changes: Changes,
    passes: Passes,
    budget: Budget,
    standing: watch::Receiver<Standing>,
}

/// The pages below `/console`, and the addresses that lead there.
///
/// # Errors
/// When the secret gives no key.
pub fn start(options: ConsoleOptions, tasks: &Tasks) -> Result<Router, NetError> {
    let key = blake3::derive_key("conclave console pass", options.secret.as_bytes());
    let cluster = Cluster::new(options.status);
    let console = Console {
        changes: Changes::watch(options.store, cluster.clone(), tasks),
        cluster,
        rest: options.rest,
        budget: Budget::new(),
        standing: options.standing,
        passes: Passes(SealKey::from_bytes(&key)?),
    };
    let lead = || get(|| async { Redirect::to(visitor::HOME) });
    let router = Router::new()
        .route("/", lead())
        .route("/stage", lead())
        .route("/console/ready", get(live::ready))
        .merge(assets::routes())
        .merge(login::routes())
        .merge(pages::routes())
        .with_state(console);
    Ok(router)
}
