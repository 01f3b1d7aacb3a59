//! The HTTP server behind `CTX_SOCKET_URL`. It serves the `ctx` requests of one operation on a dedicated loopback port.
//!
//! Any local user can connect to the port, so the URL contains a secret that only the script knows.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header;
use axum::middleware::Next;
use axum::response::IntoResponse;
use axum::response::Response;
use bytes::Bytes;
use conclave_runtime::{Shutdown, Tasks};
use tokio::sync::Semaphore;

use crate::session::Session;

/// Maximum request size. It is large because runtime properties may contain files.
const MAX_REQUEST_BYTES: usize = 64 * 1024 * 1024;
const MAX_CONCURRENT_REQUESTS: usize = 2;

/// A running server for one `ctx` session.
pub(crate) struct Proxy {
    /// The value of `CTX_SOCKET_URL`.
    pub(crate) url: String,
    tasks: Tasks,
}

impl Proxy {
    /// Starts serving `session` on a free loopback port.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub(crate) async fn start(session: Arc<Session>) -> std::io::Result<Self> {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let secret = uuid::Uuid::new_v4().simple().to_string();
        let url = format!("http://localhost:{}/{secret}", listener.local_addr()?.port());
        let router = axum::Router::new()
            .route(&format!("/{secret}"), axum::routing::post(serve))
            .layer(axum::extract::DefaultBodyLimit::max(MAX_REQUEST_BYTES))
            .layer(axum::middleware::from_fn_with_state(
                Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
                admit,
            ))
            .with_state(session);
        let tasks = Tasks::new("ctx proxy");
        let shutdown = tasks.shutdown();
        tasks.spawn("ctx proxy", run_server(listener, router, shutdown));
        Ok(Self { url, tasks })
    }

    /// Stops the server. Open requests from background processes are aborted.
    pub(crate) async fn stop(self) {
        self.tasks.stop(std::time::Duration::from_secs(1)).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "the connection stays on this machine")]
async fn run_server(listener: tokio::net::TcpListener, router: axum::Router, shutdown: Shutdown) {
    let server = axum::serve(listener, router).into_future();
    // The shutdown is not graceful, because an idle connection from a background process must not delay the operation.
    if let Some(Err(error)) = shutdown.run_until(server).await {
        tracing::warn!(%error, "the ctx proxy of an operation ended early");
    }
}

/// Reads only a few bodies at a time, so that a script cannot fill the shared worker with concurrent requests.
async fn admit(State(slots): State<Arc<Semaphore>>, request: axum::extract::Request, next: Next) -> Response {
    let _slot = slots.acquire().await;
    next.run(request).await
}

async fn serve(State(session): State<Arc<Session>>, body: Bytes) -> impl IntoResponse {
    let response = session.handle_request(&body).await;
    ([(header::CONTENT_TYPE, "application/json")], response.to_string())
}
