//! Passwords and secrets.

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use rand::Rng;
use rand::distr::Alphanumeric;
use ring::{hmac, pbkdf2};
use sha2::{Digest, Sha256};

const IMPORTED: &str = "$cloudify$";
/// Cloudify takes 29,000.
const ROUNDS_MAX: u32 = 1_000_000;

/// A password as it is stored: argon2id (RFC 9106) with a random salt, in PHC form. Takes tens of milliseconds and 19 MiB:
/// not for an async thread.
#[must_use]
pub fn hash_password(password: &str) -> String {
    Argon2::default()
        .hash_password(password.as_bytes())
        .expect("the default parameters are valid and the system has randomness")
        .to_string()
}

/// Whether the password is the one that was hashed. Costs as much as hashing.
pub(crate) fn verify_password(password: &str, hash: &str) -> bool {
    if let Some(imported) = hash.strip_prefix(IMPORTED) {
        return verify_imported(password, imported).is_some();
    }
    PasswordHash::new(hash).is_ok_and(|parsed| Argon2::default().verify_password(password.as_bytes(), &parsed).is_ok())
}

/// What is stored for a hash of Cloudify's, with the `hash_salt` of its manager, until the user has another password.
#[must_use]
pub fn imported_password(salt: &str, hash: &str) -> String {
    format!("{IMPORTED}{}{hash}", STANDARD_NO_PAD.encode(salt))
}

/// Flask-Security signs a password with the manager's salt, and gives that to passlib.
fn verify_imported(password: &str, hash: &str) -> Option<()> {
    let [key, "pbkdf2-sha256", rounds, salt, sum] = hash.split('$').collect::<Vec<_>>()[..] else {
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
        .filter(|rounds: &std::num::NonZeroU32| rounds.get() <= ROUNDS_MAX)?;
    pbkdf2::verify(
        pbkdf2::PBKDF2_HMAC_SHA256,
        rounds,
        &bytes(salt)?,
        signed.as_bytes(),
        &bytes(sum)?,
    )
    .ok()
}

/// What is stored of a random secret: it has enough entropy for a plain SHA-256, hex.
#[must_use]
pub fn secret_hash(secret: &str) -> String {
    hex::encode(Sha256::digest(secret.as_bytes()))
}

/// A random secret of letters and digits.
#[must_use]
pub fn new_secret(length: usize) -> String {
    rand::rng()
        .sample_iter(Alphanumeric)
        .take(length)
        .map(char::from)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_password_fits_its_hash() {
        let hash = hash_password("correct horse");
        assert!(hash.starts_with("$argon2id$"));
        assert!(verify_password("correct horse", &hash));
        assert!(!verify_password("correct hors", &hash));
        assert!(!verify_password("x", "not a hash"));
        assert_ne!(hash, hash_password("correct horse"), "salts differ");
    }
}
