//! Broker addresses and credentials.

use std::sync::Arc;

use conclave_net::{CaBundle, NodeIdentity};

/// The managers' account on every broker. It is an administrator of the virtual host `/`.
pub const MANAGER_USER: &str = "cloudify";

/// A function that returns the passwords that [`MANAGER_USER`] may currently have. They are derived from the member
/// keys, so they are the same on every node and are never stored. There are two during a key rotation: a broker
/// switches to the new one when the previous keys are retired.
pub type Passwords = Arc<dyn Fn() -> Vec<String> + Send + Sync>;

/// Returns the password that a broker should currently be configured with.
pub fn current_password(identity: &NodeIdentity) -> String {
    let mut all = identity.member_keys.passwords(KEY_PURPOSE);
    all.remove(all.len() - 1)
}

const KEY_PURPOSE: &str = "rabbitmq/cloudify";

/// The address of one broker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BrokerAddress {
    /// The name of the broker's node.
    pub name: String,
    /// The host, which must match the broker's certificate.
    pub host: String,
    /// The port for AMQP over TLS.
    pub port: u16,
}

impl std::fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.name, conclave_net::host_port(&self.host, self.port))
    }
}

/// The credentials and CA certificates for connecting to any broker in the cluster.
#[derive(Clone)]
pub struct BrokerCredentials {
    pub username: String,
    /// The passwords to try.
    pub passwords: Passwords,
    /// The CAs that verify the brokers' certificates.
    pub authorities: CaBundle,
}

impl BrokerCredentials {
    /// Returns the managers' credentials.
    pub fn for_managers(identity: &NodeIdentity) -> Self {
        let keys = identity.member_keys.clone();
        Self {
            username: MANAGER_USER.to_owned(),
            passwords: Arc::new(move || keys.passwords(KEY_PURPOSE)),
            authorities: identity.ca_bundle.clone(),
        }
    }
}

impl std::fmt::Debug for BrokerCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Access")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}
