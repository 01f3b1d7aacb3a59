//! Who a request comes from, and what it may do.
//!
//! The only place that hashes passwords and knows roles. It knows nothing of HTTP beyond the headers that carry
//! credentials, and nothing of what is behind a permission.

mod authenticator;
mod credentials;
mod error;
mod keyed_lock;
mod ldap;
mod password;
mod permissions;
mod principal;
mod recent;
mod source;
mod token;

pub use authenticator::Authenticator;
pub use error::AuthError;
pub use ldap::{Ldap, LdapError, LdapSettings};
pub use password::{hash_password, imported_password, new_secret, secret_hash};
pub use permissions::{PERMISSIONS, ROLES, Role};
pub use principal::Principal;
pub use token::ApiToken;
