//! Lets a command use the database with a node's own keys.

use std::time::Duration;

use anyhow::Result;
use conclave_config::NodeConfig;
use conclave_net::NodeIdentity;
use conclave_store::{Store, StoreOptions};

use crate::database::{DatabaseLogin, configure_store};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a store that connects through the running node.
///
/// # Errors
/// Fails if the password of an external database cannot be read.
pub fn open_store(config: &NodeConfig, identity: &NodeIdentity) -> Result<Store> {
    let login = DatabaseLogin::new(config, identity)?;
    let (_never_paused, pause) = tokio::sync::watch::channel(false);
    let store = Store::open(&StoreOptions {
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: login.user,
        password: login.password,
        database: login.database,
        connections: 1,
        timeout: TIMEOUT,
        pause,
    })?;
    configure_store(store, config)
}
