//! Password hashing and random secrets.

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use conclave_types::execution_token;
use rand::Rng;
use rand::distr::Alphanumeric;
use ring::{hmac, pbkdf2};
use sha2::{Digest, Sha256};

/// The number of characters that a password may have.
pub const PASSWORD_LENGTHS: std::ops::RangeInclusive<usize> = 5..=256;
const IMPORTED_PREFIX: &str = "$cloudify$";
/// Maximum number of PBKDF2 rounds in an imported hash. Cloudify uses 29,000.
const MAX_PBKDF2_ROUNDS: u32 = 1_000_000;

/// Hashes a password for storage with Argon2id (RFC 9106) and a random salt, in PHC format. It takes tens of
/// milliseconds and 19 MiB, so do not call it on an async worker thread.
#[must_use]
pub fn hash_password(password: &str) -> String {
    Argon2::default()
        .hash_password(password.as_bytes())
        .expect("the default parameters are valid and the random number generator works")
        .to_string()
}

/// Returns whether the password matches the hash. It is as expensive as hashing.
pub(crate) fn verify_password(password: &str, hash: &str) -> bool {
    if let Some(imported) = hash.strip_prefix(IMPORTED_PREFIX) {
        return verify_imported(password, imported).is_some();
    }
    PasswordHash::new(hash).is_ok_and(|parsed| Argon2::default().verify_password(password.as_bytes(), &parsed).is_ok())
}

/// Returns the stored form of a password hash imported from Cloudify, which includes that manager's `hash_salt`. It is
/// used until the user changes their password.
#[must_use]
pub fn imported_password(salt: &str, hash: &str) -> String {
    format!("{IMPORTED_PREFIX}{}{hash}", STANDARD_NO_PAD.encode(salt))
}

/// Verifies an imported hash. Flask-Security computes an HMAC of the password with the manager's salt, and passes the
/// result to passlib.
fn verify_imported(password: &str, hash: &str) -> Option<()> {
    let [key, "pbkdf2-sha256", rounds, salt, checksum] = hash.split('$').collect::<Vec<_>>()[..] else {
        return None;
    };
    let bytes = |text: &str| STANDARD_NO_PAD.decode(text.replace('.', "+")).ok();
    let signed = STANDARD.encode(hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA512, &bytes(key)?),
        password.as_bytes(),
    ));
    let rounds = rounds
        .parse()
        .ok()
        .filter(|rounds: &std::num::NonZeroU32| rounds.get() <= MAX_PBKDF2_ROUNDS)?;
    pbkdf2::verify(
        pbkdf2::PBKDF2_HMAC_SHA256,
        rounds,
        &bytes(salt)?,
        signed.as_bytes(),
        &bytes(checksum)?,
    )
    .ok()
}

/// Hashes a random secret for storage, as hexadecimal SHA-256. The secret has enough entropy that it needs no salt or
/// slow hash.
#[must_use]
pub fn secret_hash(secret: &str) -> String {
    hex::encode(Sha256::digest(secret.as_bytes()))
}

/// Generates a random alphanumeric secret.
#[must_use]
pub fn new_secret(length: usize) -> String {
    rand::rng()
        .sample_iter(Alphanumeric)
        .take(length)
        .map(char::from)
        .collect()
}

/// Generates the token of an execution, or of one attempt of its operations.
#[must_use]
pub fn new_execution_token() -> String {
    let random = new_secret(execution_token::RANDOM_LENGTH);
    format!("{}{random}", execution_token::PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_correct_password_matches_hash() {
        let hash = hash_password("correct horse");
        assert!(hash.starts_with("$argon2id$"));
        assert!(verify_password("correct horse", &hash));
        assert!(!verify_password("correct hors", &hash));
        assert!(!verify_password("x", "not a hash"));
        assert_ne!(hash, hash_password("correct horse"), "salts differ");
    }
}
