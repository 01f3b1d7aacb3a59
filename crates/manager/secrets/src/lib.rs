//! Encrypts secrets before they are stored, and decrypts them for authorized callers.
//!
//! The keys are stored in the cluster settings, encrypted with the cluster key. The database contains only ciphertexts,
//! so a copy of it reveals no secrets. An operator can rotate the key at any time ([`Secrets::run_key_rotation`]).
//!
//! This crate is independent of the HTTP API, blueprints and permissions.

mod error;
mod key_ring;
mod key_rotation;
mod offline;
mod passphrase;
mod provider;
mod provider_http;
mod provider_options;
mod provider_outages;
mod secrets;
mod settings_store;
mod token_renewal;
mod vault;

pub use error::{KeyError, ProviderError, SecretError};
pub use key_rotation::SecretsDetails;
pub use offline::{first_key, undecryptable_values};
pub use passphrase::Passphrase;
pub use provider::Provider;
pub use provider_options::{ProviderOptions, VALUE_TYPE_OPTION, ValueType};
pub use secrets::{SecretContent, Secrets};
pub use settings_store::SettingsStore;
pub use token_renewal::RenewalSchedule;
