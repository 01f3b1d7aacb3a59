//! Reusable join tokens, which an operator chooses before the cluster exists.
//!
//! Such a token cannot contain the fingerprint of the cluster's CA. Instead, a member signs that fingerprint with a key
//! that is derived from the token. The joining node then pins the CA as it does with a one-time token, and only then
//! sends a secret. A machine that relays the signature cannot pass that handshake.

use std::collections::BTreeSet;

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use crate::{JoinSecret, NetError};

/// Anybody can request a signature and test guesses against it, so the token must be a key and not a password.
const MIN_BYTES: usize = 32;
/// A random token has about 30 different bytes. Fewer than one in a billion has less than this.
const MIN_DISTINCT_BYTES: usize = 18;
const CHALLENGE_BYTES: usize = 32;

/// A reusable join token.
#[derive(Clone)]
pub struct ReusableToken(hmac::Key);

/// The key with which a machine proves that it knows a reusable token. It does not admit a node.
pub struct ProofKey(Vec<u8>);

/// A random value that makes a proof valid for one request.
pub struct Challenge([u8; CHALLENGE_BYTES]);

impl ReusableToken {
    /// Parses a token.
    ///
    /// # Errors
    /// [`NetError::WeakToken`] unless the text looks like a random key in hexadecimal.
    pub fn parse(text: &str) -> Result<Self, NetError> {
        let bytes = hex::decode(text.trim()).map_err(|_| NetError::WeakToken("it is not hexadecimal"))?;
        if bytes.len() < MIN_BYTES {
            return Err(NetError::WeakToken("it has fewer than 64 digits"));
        }
        if BTreeSet::from_iter(&bytes).len() < MIN_DISTINCT_BYTES {
            return Err(NetError::WeakToken("it repeats a pattern"));
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }

    fn derive(&self, purpose: &str) -> hmac::Tag {
        hmac::sign(&self.0, format!("conclave/join-token/v1/{purpose}").as_bytes())
    }

    /// Returns the token's public ID.
    pub fn id(&self) -> String {
        hex::encode(&self.derive("id").as_ref()[..4])
    }

    pub fn proof_key(&self) -> ProofKey {
        ProofKey(self.derive("proof").as_ref().to_vec())
    }

    /// Returns the credentials for a join request to the cluster with this CA.
    pub fn join_secret(&self, ca_fingerprint: &str) -> JoinSecret {
        JoinSecret {
            id: self.id(),
            secret: hex::encode(&self.derive("secret").as_ref()[..24]).into(),
            ca_fingerprint: ca_fingerprint.to_owned(),
        }
    }

    /// Returns the hash that the cluster stores instead of the secret. It does not depend on the CA.
    pub fn secret_hash(&self) -> String {
        self.join_secret("").secret_hash()
    }
}

impl ProofKey {
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn sign(&self, challenge: &Challenge, statement: &[u8]) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        let message = [challenge.as_bytes(), statement].concat();
        hmac::sign(&key, &message).as_ref().to_vec()
    }

    pub fn is_valid(&self, challenge: &Challenge, statement: &[u8], proof: &[u8]) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        let message = [challenge.as_bytes(), statement].concat();
        hmac::verify(&key, &message, proof).is_ok()
    }
}

impl Challenge {
    /// Generates a challenge.
    ///
    /// # Errors
    /// Fails if the random number generator fails.
    pub fn generate() -> Result<Self, NetError> {
        let mut bytes = [0; CHALLENGE_BYTES];
        let filled = SystemRandom::new().fill(&mut bytes);
        filled.map_err(|_| NetError::Tls("the system's random number generator failed".into()))?;
        Ok(Self(bytes))
    }

    /// Returns `None` for another length, with which a client could choose the start of the signed statement.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sha256_hex;

    #[test]
    fn weak_reusable_tokens_are_refused() {
        let strong = sha256_hex(b"strong");
        for (text, reason) in [
            ("", "fewer than 64"),
            (&strong[..62], "fewer than 64"),
            ("correct horse battery staple", "not hexadecimal"),
            (&"0".repeat(64), "pattern"),
            (&"0123456789abcdef".repeat(4), "pattern"),
            (&strong[..32].repeat(2), "pattern"),
        ] {
            let error = ReusableToken::parse(text).err().unwrap().to_string();
            assert!(error.contains(reason) && error.contains("openssl rand"), "{error}");
        }
        let pasted = ReusableToken::parse(&format!("{}\r\n", strong.to_uppercase())).unwrap();
        assert_eq!(pasted.id(), ReusableToken::parse(&strong).unwrap().id());
    }

    #[test]
    fn proof_is_bound_to_the_reusable_token_the_challenge_and_the_statement() {
        let key = ReusableToken::parse(&sha256_hex(b"one")).unwrap().proof_key();
        let other_key = ReusableToken::parse(&sha256_hex(b"two")).unwrap().proof_key();
        let challenge = Challenge::generate().unwrap();
        let proof = key.sign(&challenge, b"CA");
        assert!(key.is_valid(&challenge, b"CA", &proof));
        assert!(!other_key.is_valid(&challenge, b"CA", &proof));
        assert!(!key.is_valid(&Challenge::generate().unwrap(), b"CA", &proof));
        assert!(!key.is_valid(&challenge, b"another CA", &proof));
    }
}
