//! Secrets: sealed before they are stored, opened for who may have them.
//!
//! The keys are in the cluster's settings, themselves sealed with the cluster's key; the database has the sealed texts alone, so that a
//! copy of it tells nobody anything. An operator replaces the key whenever it is wanted ([`Secrets::settle`]).
//!
//! It knows nothing of HTTP, blueprints or who may do what.

mod agreement;
mod error;
mod keeper;
mod passphrase;
mod provider;
mod ring;
mod secrets;

pub use agreement::Agreement;
pub use error::SecretError;
pub use keeper::{ROTATION_SETTING, Rotation};
pub use passphrase::Passphrase;
pub use provider::Provider;
pub use secrets::Secrets;
