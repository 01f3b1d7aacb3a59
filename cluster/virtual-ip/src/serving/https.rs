//! Serves one HTTPS connection, and closes it between two requests when the virtual IP is about to move.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use conclave_net::ConnectionServer;
use conclave_runtime::{Backoff, ShutdownTrigger};
use futures::StreamExt;
use socket2::{SockRef, Socket};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::{UserConnections, sockets};

/// The path that the other nodes request. It bypasses the API, so that probes do not count as users' requests.
pub(crate) const PROBE_PATH: &str = "/health/virtual-ip";
/// A busy client gets `Connection: close` within this time, and so does not send a request into a closing connection.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);
/// How much longer a new connection may take to send its first request during a drain.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a move waits for a client that does not read the end of its response.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
struct Connection {
    is_draining: watch::Receiver<bool>,
    has_request: Arc<AtomicBool>,
    close: ShutdownTrigger,
    users: UserConnections,
    /// The port, unless the client is on this machine.
    remote_port: Option<u16>,
}

/// Returns once the connection has closed and the client has received all responses.
pub(super) async fn serve(
    server: &ConnectionServer,
    router: Router,
    stream: TcpStream,
    from: SocketAddr,
    is_draining: watch::Receiver<bool>,
    users: UserConnections,
) -> io::Result<()> {
    let socket = SockRef::from(&stream).try_clone()?;
    let local = stream.local_addr()?;
    let connection = Connection {
        is_draining,
        has_request: Arc::default(),
        close: ShutdownTrigger::new(),
        users,
        remote_port: (from.ip() != local.ip()).then_some(local.port()),
    };
    let middleware = from_fn_with_state(connection.clone(), handle_request);
    let router = Router::new().fallback_service(router).layer(middleware);
    let mut serving = Box::pin(server.serve(stream, from, router, connection.close.signal()));
    tokio::select! {
        () = &mut serving => {}
        () = connection.close_when_draining() => serving.await,
    }
    if !connection.has_request.load(Ordering::Relaxed) {
        return Ok(());
    }
    tokio::time::timeout(DELIVERY_TIMEOUT, wait_for_delivery(&socket)).await?
}

async fn wait_for_delivery(socket: &Socket) -> io::Result<()> {
    socket.shutdown(Shutdown::Write)?;
    let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));
    while !sockets::is_delivered(socket)? {
        tokio::time::sleep(backoff.next_delay()).await;
    }
    Ok(())
}

impl Connection {
    async fn wait_for_drain(mut self) {
        let _draining_or_released = self.is_draining.wait_for(|is_draining| *is_draining).await;
    }

    async fn close_when_draining(&self) {
        self.clone().wait_for_drain().await;
        tokio::time::sleep(IDLE_TIMEOUT).await;
        if !self.has_request.load(Ordering::Relaxed) {
            tokio::time::sleep(FIRST_REQUEST_TIMEOUT).await;
        }
        self.close.fire();
    }
}

async fn handle_request(State(connection): State<Connection>, request: Request, next: Next) -> Response {
    if request.uri().path() == PROBE_PATH {
        return StatusCode::NO_CONTENT.into_response();
    }
    let is_first = !connection.has_request.swap(true, Ordering::Relaxed);
    if let Some(port) = connection.remote_port.filter(|_| is_first) {
        connection.users.lock().insert(port, Instant::now());
    }
    let is_http1 = request.version() < Version::HTTP_2;
    let mut response = next.run(request).await;
    if *connection.is_draining.borrow() {
        connection.close.fire();
        if is_http1 {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
    }
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream")) {
        // An event stream never finishes, and its client reconnects.
        let drain = connection.wait_for_drain();
        return response.map(|body| Body::from_stream(body.into_data_stream().take_until(drain)));
    }
    response
}
