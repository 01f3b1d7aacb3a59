//! Connects the virtual IP to this node's readiness and to its ports.

use axum::Router;
use conclave_net::{ConnectionServer, PublicCertificate, ServerTls};
use conclave_runtime::{Live, Tasks};
use conclave_virtual_ip::{Endpoint, Protocol, UserTrust, VirtualIp, VirtualIpOptions};

use super::Startup;
use crate::messaging::Messaging;
use crate::monitors::Monitors;

pub(super) fn create(monitors: Monitors, messaging: Messaging) -> VirtualIp {
    let consensus = monitors.consensus.clone();
    let is_claim_checked = monitors.is_claim_checked.clone();
    let is_ready = move || monitors.is_ready();
    let is_broker_down = move || messaging.is_broker_down();
    VirtualIp::new(consensus, is_claim_checked, is_ready, is_broker_down)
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
pub(super) fn start(
    startup: &Startup<'_>,
    virtual_ip: &VirtualIp,
    mut endpoints: Vec<Endpoint>,
    certificate: Live<Option<PublicCertificate>>,
) {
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
    let options = VirtualIpOptions {
        interface: config.virtual_ip.interface.clone(),
        never_holds: config.virtual_ip.never_hold,
        endpoints,
        rest_port: config.ports.rest,
    };
    let trust = UserTrust {
        ca_bundle: startup.identity.ca_bundle.clone(),
        certificate,
        internal_port: config.ports.internal,
    };
    virtual_ip.start(options, trust, &startup.tasks.monitors);
}
