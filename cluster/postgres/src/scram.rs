//! SCRAM verifiers (RFC 5802) for the passwords that are derived from the cluster key.
//!
//! Iterations slow down the guessing of a password that a person has chosen. A derived password has 256 random bits and
//! cannot be guessed, so PostgreSQL's 4,096 iterations would only delay each new connection after a failover.

use std::num::NonZeroU32;

use base64::prelude::{BASE64_STANDARD, Engine};
use conclave_types::Credential;
use ring::{digest, hmac, pbkdf2};

const ITERATIONS: NonZeroU32 = NonZeroU32::MIN;

/// Returns the statement that gives a role its derived password. The role's name is the salt.
pub(crate) fn set_derived_password_sql(role: &'static str, password: &Credential) -> String {
    let mut salted = [0; digest::SHA256_OUTPUT_LEN];
    let secret = password.expose().as_bytes();
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ITERATIONS,
        role.as_bytes(),
        secret,
        &mut salted,
    );
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    let client_key = hmac::sign(&key, b"Client Key");
    let stored_key = BASE64_STANDARD.encode(digest::digest(&digest::SHA256, client_key.as_ref()));
    let server_key = BASE64_STANDARD.encode(hmac::sign(&key, b"Server Key"));
    let salt = BASE64_STANDARD.encode(role);
    format!("ALTER ROLE {role} PASSWORD 'SCRAM-SHA-256${ITERATIONS}:{salt}${stored_key}:{server_key}';")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_password_uses_one_iteration() {
        let statement = set_derived_password_sql("manager", &Credential::from("derived"));
        assert!(statement.contains("PASSWORD 'SCRAM-SHA-256$1:"), "{statement}");
    }
}
