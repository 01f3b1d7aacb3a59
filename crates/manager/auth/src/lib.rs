//! Authentication and authorization of requests.
//!
//! This is the only crate that hashes passwords and defines roles. It uses HTTP only for the headers that carry
//! credentials, and does not know which actions a permission protects.

mod authenticator;
mod client_address;
mod credentials;
mod error;
mod execution_permissions;
mod ldap;
mod oidc;
mod password;
mod permissions;
mod principal;
mod tenant_pool;
mod token;

pub use authenticator::{Authenticator, LOCKOUT_MINUTES, MAX_FAILED_LOGINS};
pub use credentials::{claimed_username, is_password_login};
pub use error::AuthError;
pub use ldap::{AccountCheck, Ldap, LdapError, LdapSettings, is_ldap_username};
pub use oidc::{CALLBACK_PATH, Oidc, OidcError, PendingLogin};
pub use password::{PASSWORD_LENGTHS, hash_password, imported_password, new_execution_token, new_secret, secret_hash};
pub use permissions::{Permission, ROLES, Role};
pub use principal::{Principal, operator_authority};
pub use tenant_pool::{TenantPermit, TenantPool};
pub use token::ApiToken;
