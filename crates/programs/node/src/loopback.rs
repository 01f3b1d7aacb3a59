//! The loopback ports that Cloudify offers to local tools. If another process uses one of them, the node runs without
//! it.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request};
use conclave_runtime::Shutdown;
use tokio::net::TcpListener;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn listen(key: &str, address: SocketAddr) -> Option<TcpListener> {
    let bound = TcpListener::bind(address).await;
    if let Err(error) = &bound {
        tracing::warn!(
            %error,
            "{key}: cannot listen on {address}: stop the process that is using the port, or choose another port"
        );
    }
    bound.ok()
}

/// Serves InfluxDB's routes, without TLS.
#[expect(clippy::disallowed_methods, reason = "the connection stays on this machine")]
pub(crate) async fn metrics(address: SocketAddr, routes: Router, shutdown: Shutdown) {
    let Some(listener) = listen("ports.metrics", address).await else {
        return;
    };
    let with_address = async |ConnectInfo(from): ConnectInfo<SocketAddr>, mut request: Request| {
        request.extensions_mut().insert(from);
        request
    };
    let routes = routes
        .layer(axum::middleware::map_request(with_address))
        .into_make_service_with_connect_info::<SocketAddr>();
    if let Some(Err(error)) = shutdown.run_until(axum::serve(listener, routes).into_future()).await {
        tracing::warn!(%error, "the listener on ports.metrics has stopped");
    }
}

/// Accepts and immediately closes connections while the log pipeline is healthy. The port is closed at other times.
pub(crate) async fn logs_probe(address: SocketAddr, is_healthy: impl Fn() -> bool, shutdown: Shutdown) {
    while shutdown.sleep(POLL_INTERVAL).await {
        if !is_healthy() {
            continue;
        }
        let Some(listener) = listen("ports.logs_probe", address).await else {
            return;
        };
        let mut acceptor = conclave_net::Acceptor::new("logs probe", listener);
        while is_healthy() {
            let accepting = tokio::time::timeout(POLL_INTERVAL, acceptor.next_connection());
            if shutdown.run_until(accepting).await.is_none() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test plays a plain client or server")]
    async fn probe_port_is_open_while_log_pipeline_is_healthy() {
        let address = std::net::TcpListener::bind("127.0.0.99:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let is_healthy = Cell::new(false);
        let tasks = conclave_runtime::Tasks::new("test");
        let following = async {
            for state in [true, false, true] {
                is_healthy.set(state);
                while tokio::net::TcpStream::connect(address).await.is_ok() != state {
                    tokio::time::sleep(POLL_INTERVAL / 10).await;
                }
            }
        };
        tokio::select! {
            () = logs_probe(address, || is_healthy.get(), tasks.shutdown()) => panic!("the probe task exited"),
            followed = tokio::time::timeout(60 * POLL_INTERVAL, following) => followed.unwrap(),
        }
    }
}
