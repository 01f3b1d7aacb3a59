//! Join tokens, which allow a node to join a cluster: `<id>.<secret>.<fingerprint>`.
//!
//! The fingerprint is the SHA-256 hash of the cluster's CA certificate. The joining node uses it to verify the server
//! before sending the secret, so there is no trust on first use.

use conclave_types::Credential;
use ring::rand::{SecureRandom, SystemRandom};
use sha2::{Digest, Sha256};

use crate::NetError;

/// A complete join token, including its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinSecret {
    /// Identifies the token within the cluster.
    pub id: String,
    /// Proves possession of the token.
    pub secret: Credential,
    /// SHA-256 hash of the CA certificate (DER), in hexadecimal.
    pub ca_fingerprint: String,
}

impl std::fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "JoinSecret({}..)", self.id)
    }
}

/// Returns the SHA-256 hash in hexadecimal. Secrets and fingerprints are stored and compared in this form.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

impl JoinSecret {
    fn generate(ca_certificate_der: &[u8]) -> Result<Self, NetError> {
        let mut bytes = [0; 28];
        SystemRandom::new()
            .fill(&mut bytes)
            .map_err(|_| NetError::Tls("the system's random number generator failed".into()))?;
        let (id, secret) = bytes.split_at(4);
        Ok(Self {
            id: hex::encode(id),
            secret: hex::encode(secret).into(),
            ca_fingerprint: sha256_hex(ca_certificate_der),
        })
    }

    /// Generates a token for the cluster with this CA certificate (PEM).
    ///
    /// # Errors
    /// Fails if the input contains no certificate or the random number generator fails.
    pub fn for_ca(ca_certificate_pem: &str) -> Result<Self, NetError> {
        Self::generate(&crate::verifiers::first_certificate(ca_certificate_pem)?)
    }

    /// Returns the hash that the cluster stores instead of the secret.
    pub fn secret_hash(&self) -> String {
        sha256_hex(self.secret.expose().as_bytes())
    }

    /// Returns the token as the string that is given to the joining node.
    pub fn text(&self) -> String {
        format!("{}.{}.{}", self.id, self.secret.expose(), self.ca_fingerprint)
    }

    /// Parses a token.
    ///
    /// # Errors
    /// Fails if the token is malformed.
    pub fn parse(text: &str) -> Result<Self, NetError> {
        let mut parts = text.trim().split('.');
        let (Some(id), Some(secret), Some(fingerprint), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(NetError::JoinToken("it does not have three parts"));
        };
        let is_hex = |part: &str, bytes: usize| part.len() == bytes * 2 && hex::decode(part).is_ok();
        if !is_hex(id, 4) || !is_hex(secret, 24) || !is_hex(fingerprint, 32) {
            return Err(NetError::JoinToken(
                "one part has the wrong length or characters; check that it was copied completely",
            ));
        }
        Ok(Self {
            id: id.into(),
            secret: secret.into(),
            ca_fingerprint: fingerprint.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_truncated_token_is_rejected() {
        let token = JoinSecret::generate(b"certificate").unwrap();
        assert_eq!(JoinSecret::parse(&token.text()).unwrap(), token);
        let text = token.text();
        assert!(JoinSecret::parse(&text[..text.len() - 1]).is_err());
        assert!(JoinSecret::parse("").is_err());
        assert!(JoinSecret::parse("a.b.c.d").is_err());
    }
}
