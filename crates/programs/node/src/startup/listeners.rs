//! The last stage of the startup: the ports for users, agents and local tools. [`crate::listeners`] has already bound
//! the ports that the node cannot run without.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use conclave_console::ConsoleOptions;
use conclave_drill::DrillTarget;
use conclave_net::{PublicCertificate, ServerTls, serve};
use conclave_rest::RestParts;
use conclave_runtime::{Live, Tasks};
use conclave_virtual_ip::Endpoint;
use tokio::net::TcpListener;

use super::control_plane::ControlPlane;
use super::health::Health;
use super::virtual_ip::https_endpoint;
use super::{Components, Startup};
use crate::application::Api;
use crate::report::HealthReporter;
use crate::{consul_audit, loopback, public_ports};

/// Serves the status API and the Consul API, and returns the same port for the virtual IP.
pub(super) fn serve_status(
    startup: &Startup<'_>,
    components: &Components,
    listener: TcpListener,
    certificate: Live<Option<PublicCertificate>>,
) -> Result<Endpoint> {
    let control_plane = &components.control_plane;
    let identity = startup.identity;
    let tls = ServerTls::for_users_and_peers(identity)?.with_public_certificate(identity, certificate);
    let origins = startup
        .settings
        .live(|config| config.status_api.allowed_origins.clone());
    let status_router = control_plane
        .status_api
        .port_router(origins, identity.member_keys.clone());
    let consul_router = consul_audit::instrument(control_plane.consul_api.router(), components.storage.audit.clone());
    let router = status_router.merge(consul_router);
    let endpoint = https_endpoint(&startup.tasks.status_port, startup.config.ports.status, &tls, &router);
    serve(&startup.tasks.status_port, "status", listener, tls, router);
    Ok(endpoint)
}

/// Serves the redirect from HTTP to HTTPS, if a port is configured for it.
pub(super) fn serve_redirect(startup: &Startup<'_>) {
    let config = startup.config;
    let Some(port) = config.ports.redirect else {
        return;
    };
    let services = &startup.tasks.services;
    let address = SocketAddr::new(config.listen_address(), port);
    let redirecting = public_ports::redirect(address, config.ports.rest, config.node.address.to_string());
    spawn_optional_listener(services, "redirect", services.until_shutdown(redirecting));
}

/// Serves the loopback ports for metrics queries and for the probe of the log pipeline.
pub(super) fn serve_loopback(startup: &Startup<'_>, control_plane: &ControlPlane, api: &Api) {
    let config = startup.config;
    let services = &startup.tasks.services;
    let metrics_address = SocketAddr::new(config.loopback(), config.ports.metrics);
    let influxdb = conclave_rest::influxdb_router(api.state.clone());
    let queries = loopback::metrics(metrics_address, influxdb, services.shutdown());
    spawn_optional_listener(services, "metrics queries", queries);

    let probe_address = SocketAddr::new(config.loopback(), config.ports.logs_probe);
    let reporter = Arc::clone(&control_plane.reporter);
    let is_log_pipeline_healthy = move || reporter.get().is_some_and(HealthReporter::is_log_pipeline_healthy);
    let probe = loopback::logs_probe(probe_address, is_log_pipeline_healthy, services.shutdown());
    spawn_optional_listener(services, "log probe", probe);
}

/// Spawns a critical task for a port that the node can run without. A panic restarts the node. If `listener` returns
/// because its port is in use, the task waits for the shutdown instead, because a restart would not free the port.
fn spawn_optional_listener(tasks: &Tasks, name: &'static str, listener: impl Future<Output = ()> + Send + 'static) {
    let shutdown = tasks.shutdown();
    tasks.spawn_event_loop(name, async move {
        listener.await;
        shutdown.requested().await;
    });
}

/// The bound ports of the REST API, and their TLS settings.
pub(super) struct ApiPorts {
    pub(super) rest: TcpListener,
    pub(super) internal: Vec<TcpListener>,
    pub(super) tls: ServerTls,
    /// The operator's certificate. Only the port for users presents it.
    pub(super) certificate: Live<Option<PublicCertificate>>,
}

/// The routes of the REST API and of the console.
pub(super) struct ApiRoutes {
    state: Arc<RestParts>,
    rest: Router,
    console: Router,
}

impl ApiRoutes {
    /// Adds request metrics to the REST API, and starts the console on top of it.
    pub(super) fn start(startup: &Startup<'_>, components: &Components, api: Api) -> Result<Self> {
        let control_plane = &components.control_plane;
        let rest = control_plane.requests.clone().instrument(api.router);
        let options = ConsoleOptions {
            write_availability: components.storage.write_availability.clone(),
            rest: rest.clone(),
            oidc: api.state.services.oidc.clone(),
            status: control_plane.status_api.router(),
            store: components.storage.store.clone(),
            secret: startup.identity.cluster_key.derive("console").into(),
        };
        let console = conclave_console::start(options, &startup.tasks.services)?;
        Ok(Self {
            state: api.state,
            rest,
            console,
        })
    }

    /// Serves the port for users, and the internal port for agents, workers and drills. Returns the same ports for the
    /// virtual IP.
    pub(super) fn serve(
        self,
        startup: &Startup<'_>,
        health: &Health,
        drills: DrillTarget,
        ports: ApiPorts,
    ) -> Vec<Endpoint> {
        let identity = startup.identity;
        let services = &startup.tasks.services;
        let public_tls = ports
            .tls
            .clone()
            .with_public_certificate(identity, ports.certificate.clone());
        let protected = health.shedder.protect(self.rest.clone().merge(self.console));
        let ca_download = public_ports::ca_download(identity.ca_bundle.clone(), ports.certificate);
        let public_router = protected.merge(ca_download);
        let public = https_endpoint(services, startup.config.ports.rest, &public_tls, &public_router);
        serve(services, "rest", ports.rest, public_tls, public_router);

        let internal_router = self
            .rest
            .merge(conclave_rest::agent_router(self.state.clone()))
            .merge(crate::metric_history::router(self.state.metrics.clone()))
            .merge(conclave_rest::worker_router(self.state))
            .merge(drills.router());
        crate::listeners::serve_internal(services, ports.internal, &ports.tls, &internal_router);
        let internal = https_endpoint(services, startup.config.ports.internal, &ports.tls, &internal_router);
        vec![public, internal]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use conclave_runtime::StopReport;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn optional_listener_that_returns_is_not_a_critical_failure() {
        let tasks = Tasks::new("test");
        spawn_optional_listener(&tasks, "port in use", async {});
        let failure = tokio::time::timeout(Duration::from_millis(50), tasks.critical_failure()).await;
        assert!(failure.is_err());
        assert_eq!(tasks.stop(TIMEOUT).await, StopReport::Clean);
    }

    #[tokio::test]
    async fn optional_listener_that_panics_is_a_critical_failure() {
        let tasks = Tasks::new("test");
        spawn_optional_listener(&tasks, "broken", async { panic!("the listener has a bug") });
        let failure = tokio::time::timeout(TIMEOUT, tasks.critical_failure()).await;
        assert_eq!(failure.unwrap(), "broken");
    }
}
