//! The effective configuration of the running node.

use std::collections::BTreeMap;
use std::sync::Arc;

use conclave_config::{Key, NodeConfig};
use conclave_net::ClusterKey;
use conclave_runtime::Live;
use conclave_status::details::ConfigurationDetails;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;

/// The number of characters of a digest. A collision only hides a difference.
const DIGEST_LENGTH: usize = 12;

/// The configuration by which the node may delete, or `None` while the members are not known to agree about retention.
pub type AgreedRetention = Option<Arc<NodeConfig>>;

/// The current configuration, for the components that follow its changes. Cheap to clone.
#[derive(Clone)]
pub struct LiveSettings {
    config: watch::Sender<Arc<NodeConfig>>,
    retention: watch::Sender<AgreedRetention>,
    details: Arc<Mutex<ConfigurationDetails>>,
    /// The configuration that each restartable component has last processed.
    pub(crate) processed: Arc<Mutex<BTreeMap<&'static str, Arc<NodeConfig>>>>,
    values_at_start: Arc<BTreeMap<String, Value>>,
    pub(crate) cluster_key: ClusterKey,
}

impl LiveSettings {
    pub fn new(config: &NodeConfig, cluster_key: &ClusterKey) -> Self {
        let settings = Self {
            config: watch::Sender::new(Arc::new(config.clone())),
            retention: watch::Sender::default(),
            details: Arc::default(),
            processed: Arc::default(),
            values_at_start: Arc::new(config.shared_values()),
            cluster_key: cluster_key.clone(),
        };
        settings.publish(config.clone(), 0);
        settings.details.lock().retention_paused = Some("the node has not read the cluster settings yet".into());
        settings
    }

    pub fn current(&self) -> Arc<NodeConfig> {
        self.config.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<NodeConfig>> {
        self.config.subscribe()
    }

    /// Returns a value that follows the configuration.
    pub fn live<T: 'static>(&self, select: fn(&NodeConfig) -> T) -> Live<T> {
        let config = self.subscribe();
        Live::new(move || select(&config.borrow()))
    }

    /// Returns the only source from which a component may take a retention setting.
    pub fn agreed_retention(&self) -> watch::Receiver<AgreedRetention> {
        self.retention.subscribe()
    }

    /// Returns a value that follows [`Self::agreed_retention`].
    pub fn agreed<T: 'static>(&self, select: fn(&NodeConfig) -> T) -> Live<Option<T>> {
        let retention = self.agreed_retention();
        Live::new(move || retention.borrow().as_deref().map(select))
    }

    pub fn details(&self) -> ConfigurationDetails {
        let mut details = self.details.lock().clone();
        let config = self.current();
        details.is_applying = self
            .processed
            .lock()
            .values()
            .any(|processed| !Arc::ptr_eq(processed, &config));
        details
    }

    pub(crate) fn publish(&self, config: NodeConfig, revision: u64) {
        let mut digests = BTreeMap::new();
        let mut pending_restart = Vec::new();
        for (key, mut value) in config.shared_values() {
            let needs_restart = Key::find(&key).is_some_and(|key| key.scope.needs_restart);
            if needs_restart && value != self.values_at_start[&key] {
                value = self.values_at_start[&key].clone();
                pending_restart.push(key.clone());
            }
            // The digest is keyed, because the status is public and most values are easy to guess.
            let digest = self.cluster_key.derive(&format!("configuration/{key}={value}"));
            digests.insert(key, digest.chars().take(DIGEST_LENGTH).collect());
        }
        conclave_net::set_insecure_hosts(&config.insecure_hosts);
        let is_changed = **self.config.borrow() != config;
        if is_changed {
            self.config.send_replace(Arc::new(config));
        }
        let mut details = self.details.lock();
        details.digests = digests;
        details.pending_restart = pending_restart;
        details.revision = revision;
        details.failed_revision = None;
    }

    pub(crate) fn record_failure(&self, revision: u64) {
        self.details.lock().failed_revision = Some(revision);
    }

    /// Pauses retention for a reason, or lets it run with the current configuration.
    pub(crate) fn set_retention_pause(&self, reason: Option<String>) {
        let agreed = reason.is_none().then(|| self.current());
        let is_changed = *self.retention.borrow() != agreed;
        if is_changed {
            self.retention.send_replace(agreed);
        }
        let previous = std::mem::replace(&mut self.details.lock().retention_paused, reason.clone());
        if reason.is_some() && reason != previous {
            tracing::info!(reason, "retention is paused");
        }
    }
}
