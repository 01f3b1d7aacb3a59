//! Support for an externally managed PostgreSQL, such as a managed service, Citus or an existing Patroni cluster.
//!
//! This module does not start, promote or configure a server. The proxy forwards connections to it, over TLS if a CA is
//! configured, and a watcher task reports its status.

mod connector;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use conclave_net::NodeIdentity;
use conclave_runtime::job::Job;
use conclave_runtime::{Retry, Shutdown, Tasks};
use conclave_status::details::{ExternalPostgres, ExternalRole};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

pub use connector::{ExternalError, ExternalOptions, ExternalSession};
use watcher::{ProxyControl, Watcher};

use crate::DatabaseError;
use crate::network::{
    Acceptor, Clients, SHUTTING_DOWN_MESSAGE, forward_client, reject_client, send_termination_error,
    start_without_channel_binding,
};

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const MAX_CHECK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Handle to the monitored external database. Cheap to clone.
#[derive(Clone)]
pub struct ExternalDatabase {
    status: watch::Receiver<ExternalPostgres>,
    clients: Clients,
}

impl ExternalDatabase {
    /// Starts the proxy and the watcher. A new client waits up to `client_wait` for an unreachable server.
    ///
    /// # Errors
    /// Fails if the node's certificate is unusable.
    pub fn start(
        options: ExternalOptions,
        identity: &NodeIdentity,
        listener: TcpListener,
        client_wait: Duration,
        tasks: &Tasks,
    ) -> Result<Self, DatabaseError> {
        let mut acceptor = Acceptor::new(identity, [options.user.clone()])?;
        acceptor.offer_local_tls = options.ca_file.is_none();
        let options = Arc::new(options);
        let (status, status_receiver) = watch::channel(ExternalPostgres {
            role: ExternalRole::External,
            address: options.address(),
            tls: options.ca_file.is_some(),
            version: None,
            writable: false,
            latency_ms: None,
            cause: Some("it has not been checked yet".into()),
        });
        let clients = Clients::new();
        let control = watch::Sender::new(ProxyControl::default());
        let proxy = Proxy {
            acceptor,
            options: Arc::clone(&options),
            clients: clients.clone(),
            control: control.clone(),
            client_wait,
        };
        tasks.spawn_event_loop("external database proxy", proxy.accept(listener, tasks.clone()));
        let watcher = Watcher {
            options,
            status,
            control,
            session: None,
            is_session_hung: false,
            next_login: Instant::now(),
        };
        let job = Job::new(crate::PROBE_TASK)
            .every(HEALTH_CHECK_INTERVAL)
            .backoff(RETRY_INTERVAL, MAX_CHECK_RETRY_DELAY)
            .max_age(crate::MAX_TASK_AGE)
            .quiet();
        tasks.spawn_job(job, watcher);
        Ok(Self {
            status: status_receiver,
            clients,
        })
    }

    /// Stops accepting clients on this node and waits for open transactions to finish.
    pub async fn drain(&self) {
        self.clients.drain(crate::DRAIN_TIMEOUT).await;
    }

    /// Returns the result of the latest health check.
    pub fn status(&self) -> ExternalPostgres {
        self.status.borrow().clone()
    }
}

/// Forwards this node's clients to the external server.
#[derive(Clone)]
struct Proxy {
    acceptor: Acceptor,
    options: Arc<ExternalOptions>,
    clients: Clients,
    control: watch::Sender<ProxyControl>,
    client_wait: Duration,
}

impl Proxy {
    async fn accept(self, listener: TcpListener, tasks: Tasks) {
        let shutdown = tasks.shutdown();
        let mut listener = conclave_net::Acceptor::new("database proxy", listener);
        while let Some((client, _)) = shutdown.run_until(listener.next_connection()).await {
            let proxy = self.clone();
            let shutdown = shutdown.clone();
            tasks.spawn("external database connection", async move {
                tokio::select! {
                    () = proxy.forward(client, &shutdown) => {}
                    () = proxy.close_requested() => {}
                    () = shutdown.requested() => {}
                }
            });
        }
    }

    async fn close_requested(&self) {
        let mut control = self.control.subscribe();
        let generation = control.borrow().generation;
        // The channel cannot close, because `self` has a sender.
        drop(control.wait_for(|control| control.generation != generation).await);
    }

    async fn forward(&self, client: TcpStream, shutdown: &Shutdown) {
        let Some(mut client) = self.acceptor.accept(client).await else {
            return;
        };
        let clients = &self.clients;
        let _entered = clients.register();
        if clients.is_stopping() {
            return reject_client(&mut client, SHUTTING_DOWN_MESSAGE).await;
        }
        let refusal = self.control.borrow().refusal.clone();
        if let Some(reason) = refusal {
            return reject_client(&mut client, &reason).await;
        }
        let retry = Retry::with_backoff(RETRY_INTERVAL, RETRY_INTERVAL).give_up_after(self.client_wait);
        let should_retry = |error: &ExternalError| error.is_unreachable() && !clients.is_stopping();
        let mut server = match retry.run(|| self.options.open_stream(), should_retry).await {
            Ok(server) => server,
            Err(_) if clients.is_stopping() => return reject_client(&mut client, SHUTTING_DOWN_MESSAGE).await,
            Err(reason) => return reject_client(&mut client, &reason.to_string()).await,
        };
        let starting = start_without_channel_binding(&mut client, &mut server);
        let startup = tokio::time::timeout(STARTUP_TIMEOUT, starting).await;
        let protocol = match startup {
            Ok(Ok(protocol)) => protocol,
            // One side has disconnected, as the server does after a cancel request. Returning closes the other side.
            Ok(Err(_)) => return,
            Err(_) => {
                return reject_client(&mut client, "the database did not respond to the startup message").await;
            }
        };
        let never = std::future::pending();
        let termination = forward_client((&mut client, protocol), &mut server, clients, None, never, shutdown).await;
        drop(server);
        if let Some(reason) = termination {
            send_termination_error(&mut client, reason).await;
        }
    }
}
