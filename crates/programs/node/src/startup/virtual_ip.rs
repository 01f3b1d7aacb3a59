//! Connects the virtual IP to this node's readiness and to its ports.

use axum::Router;
use conclave_net::{ConnectionServer, ServerTls};
use conclave_runtime::Tasks;
use conclave_virtual_ip::{Endpoint, Protocol, VirtualIp, VirtualIpOptions};

use super::{Components, Startup};
use crate::monitors::Monitors;

pub(super) fn create(components: &Components, monitors: Monitors) -> VirtualIp {
    let consensus = components.control_plane.consensus.clone();
    let schema = components.storage.schema.clone();
    VirtualIp::new(consensus.clone(), move || {
        *schema.borrow() && monitors.is_ready() && !consensus.is_leader_unreachable()
    })
}

/// Describes an HTTPS port that the node also serves on the virtual IP.
pub(super) fn https_endpoint(tasks: &Tasks, port: u16, tls: &ServerTls, router: &Router) -> Endpoint {
    Endpoint {
        port,
        protocol: Protocol::Https(ConnectionServer::new("virtual IP", tls.clone()), router.clone()),
        tasks: tasks.clone(),
    }
}

/// Starts the virtual IP with the HTTPS `endpoints`, the broker and the redirect from HTTP.
pub(super) fn start(startup: &Startup<'_>, virtual_ip: &VirtualIp, mut endpoints: Vec<Endpoint>) {
    let config = startup.config;
    let target = config.listen_address();
    let mut servers = vec![(config.ports.broker, config.agent_listen_addresses())];
    servers.extend(config.ports.redirect.map(|port| (port, vec![target])));
    for (port, server_addresses) in servers {
        endpoints.push(Endpoint {
            port,
            protocol: Protocol::Relay {
                target,
                server_addresses,
            },
            tasks: startup.tasks.services.clone(),
        });
    }
    let interface = config.virtual_ip.interface.clone();
    virtual_ip.start(VirtualIpOptions { interface, endpoints }, &startup.tasks.consul);
}
