//! The addresses of the managers.

use crate::{CaBundle, host_port};

/// The addresses and CA certificates for connecting to the managers' REST API and file server.
#[derive(Debug, Clone)]
pub struct ApiAccess {
    /// The hosts, in the order in which they are tried. Clones share the list.
    hosts: tokio::sync::watch::Sender<Vec<String>>,
    pub port: u16,
    /// The CAs that verify the server certificate.
    pub authorities: CaBundle,
}

impl ApiAccess {
    #[must_use]
    pub fn new(hosts: Vec<String>, port: u16, authorities: CaBundle) -> Self {
        Self {
            hosts: tokio::sync::watch::Sender::new(hosts),
            port,
            authorities,
        }
    }

    /// Returns the hosts in the order in which they should be tried.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        self.hosts.borrow().clone()
    }

    /// Replaces the hosts after a change in cluster membership.
    pub fn replace_hosts(&self, hosts: Vec<String>) {
        self.hosts.send_replace(hosts);
    }

    /// Moves a host that did not respond to the end of the list.
    pub fn deprioritize_host(&self, host: &str) {
        self.hosts.send_modify(|hosts| hosts.sort_by_key(|other| other == host));
    }

    /// Returns the URL of a path on one of the hosts.
    #[must_use]
    pub fn url(&self, host: &str, path: &str) -> String {
        format!("https://{}{path}", host_port(host, self.port))
    }
}
