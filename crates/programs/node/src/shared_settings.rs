//! Digests of the configuration values that must be the same on all nodes.

use conclave_config::NodeConfig;
use conclave_net::NodeIdentity;
use conclave_status::details::ConfigurationDetails;
use serde_json::Value;

/// The number of characters of a digest. A collision only hides a warning.
const DIGEST_LENGTH: usize = 12;

/// Returns a digest of each value. It is keyed, because the status is public and most values are easy to guess.
pub(crate) fn digests(config: &NodeConfig, identity: &NodeIdentity) -> ConfigurationDetails {
    let digest = |(key, value): (String, Value)| {
        let derived = identity.cluster_key.derive(&format!("configuration/{key}={value}"));
        (key, derived.chars().take(DIGEST_LENGTH).collect())
    };
    let digests = config.shared_values().into_iter().map(digest).collect();
    ConfigurationDetails { digests }
}
