//! The ports that the original has for tools on its own machine. Where another process has one, the node does without it.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request};
use conclave_runtime::Shutdown;
use tokio::net::TcpListener;

const LOOK: Duration = Duration::from_millis(500);

async fn listen(key: &str, address: SocketAddr) -> Option<TcpListener> {
    let bound = TcpListener::bind(address).await;
    bound
        .inspect_err(
            |error| tracing::warn!(%error, "{key}: cannot listen on {address}: stop the process that is using the port, or choose another port"),
        )
        .ok()
}

/// Serves InfluxDB's routes, without TLS.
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

/// Accepts connections, and closes them, as long as lines get through.
pub(crate) async fn logs_probe(address: SocketAddr, gets_through: impl Fn() -> bool, shutdown: Shutdown) {
    while shutdown.sleep(LOOK).await {
        if !gets_through() {
            continue;
        }
        let Some(listener) = listen("ports.logs_probe", address).await else {
            return;
        };
        while gets_through()
            && matches!(
                shutdown.run_until(tokio::time::timeout(LOOK, listener.accept())).await,
                Some(Err(_) | Ok(Ok(_)))
            )
        {}
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn the_probe_is_open_while_lines_get_through() {
        let address = std::net::TcpListener::bind("127.0.0.99:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let (gets_through, tasks) = (Cell::new(false), conclave_runtime::Tasks::new("test"));
        let following = async {
            for state in [true, false, true] {
                gets_through.set(state);
                while tokio::net::TcpStream::connect(address).await.is_ok() != state {
                    tokio::time::sleep(LOOK / 10).await;
                }
            }
        };
        tokio::select! {
            () = logs_probe(address, || gets_through.get(), tasks.shutdown()) => panic!("it has given up"),
            followed = tokio::time::timeout(60 * LOOK, following) => followed.unwrap(),
        }
    }
}
