//! The node's listening sockets, which are all bound before any component starts.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, anyhow};
use conclave_config::NodeConfig;
use conclave_gossip::Gossip;
use conclave_net::{NetError, ServerTls, bind, serve};
use conclave_runtime::Tasks;
use tokio::net::{TcpListener, UdpSocket};

pub(crate) struct Listeners {
    pub(crate) peer: TcpListener,
    pub(crate) files: TcpListener,
    pub(crate) gossip: TcpListener,
    pub(crate) datagrams: UdpSocket,
    pub(crate) proxy: TcpListener,
    pub(crate) relay: TcpListener,
    pub(crate) rest: TcpListener,
    pub(crate) internal: Vec<TcpListener>,
    pub(crate) status: TcpListener,
}

impl Listeners {
    pub(crate) async fn bind(config: &NodeConfig) -> Result<Self> {
        let ports = &config.ports;
        let address = config.listen_address();
        let datagrams = Gossip::bind(SocketAddr::new(address, ports.gossip)).await;
        Ok(Self {
            peer: bind_port("ports.peer", address, ports.peer).await?,
            files: bind_port("ports.files", address, ports.files).await?,
            gossip: bind_port("ports.gossip", address, ports.gossip).await?,
            datagrams: datagrams.context("ports.gossip")?,
            proxy: bind_port("ports.database_proxy", config.proxy_address(), ports.database_proxy).await?,
            relay: bind_port("ports.database", address, ports.database).await?,
            rest: bind_shared_port("ports.rest", address, ports.rest).await?,
            internal: bind_internal_port(config).await?,
            status: bind_shared_port("ports.status", address, ports.status).await?,
        })
    }
}

async fn bind_internal_port(config: &NodeConfig) -> Result<Vec<TcpListener>> {
    crate::preflight::check_agent_addresses(config)?;
    let mut listeners = Vec::new();
    for address in config.agent_listen_addresses() {
        listeners.push(bind_shared_port("ports.internal", address, config.ports.internal).await?);
    }
    Ok(listeners)
}

/// Serves the internal port on each of its addresses.
pub(crate) fn serve_internal(tasks: &Tasks, listeners: Vec<TcpListener>, tls: &ServerTls, router: &axum::Router) {
    for (number, listener) in (1..).zip(listeners) {
        // A task's name is a metric label, so it must be unique.
        let name: &'static str = match number {
            1 => "internal rest",
            _ => format!("internal rest {number}").leak(),
        };
        serve(tasks, name, listener, tls.clone(), router.clone());
    }
}

/// Binds a port that the node also serves on the virtual IP.
async fn bind_shared_port(key: &'static str, address: IpAddr, port: u16) -> Result<TcpListener> {
    let listener = bind_port(key, address, port).await?;
    conclave_virtual_ip::share_port(&listener).context(key)?;
    Ok(listener)
}

/// Binds a port. Errors name the configuration key `key`.
async fn bind_port(key: &'static str, address: IpAddr, port: u16) -> Result<TcpListener> {
    bind(SocketAddr::new(address, port)).await.map_err(|error| {
        let advice = match &error {
            NetError::Listen { source, .. } => bind_advice(key, source.kind()),
            _ => key.to_owned(),
        };
        // The error's own message includes its source, which a chain of causes would repeat.
        anyhow!("{advice}: {error}")
    })
}

/// Names the configuration key that a failure to bind is due to, and the fix.
pub(crate) fn bind_advice(key: &str, kind: ErrorKind) -> String {
    match kind {
        ErrorKind::AddrInUse => {
            format!("{key}: the port is in use: stop the process that is using it, or choose another port")
        }
        ErrorKind::AddrNotAvailable => "node.address: this machine does not have that address: correct it, \
             or set node.listen to an address that it has"
            .to_owned(),
        ErrorKind::PermissionDenied => {
            format!(
                "{key}: this account is not permitted to use the port: choose a port from 1024 up, or start as root"
            )
        }
        _ => key.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bind_error_names_the_configuration_key() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = taken.local_addr().unwrap();
        let error = bind_port("ports.rest", address.ip(), address.port()).await.unwrap_err();
        let text = format!("{error:#}");
        assert!(
            text.starts_with("ports.rest: the port is in use") && text.contains(&address.to_string()),
            "{text}"
        );
        assert_eq!(text.matches("os error").count(), 1, "{text}");
        let elsewhere = bind_port("ports.rest", [192, 0, 2, 1].into(), 8443).await.unwrap_err();
        assert!(format!("{elsewhere:#}").starts_with("node.address"), "{elsewhere:#}");
    }
}
