//! Failover tokens, which let an open page continue on another node, where the browser does not send the session
//! cookie. A failover token is the session token, encrypted with a cluster-wide key and valid for a few minutes. The
//! page's script keeps it only in memory.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use conclave_net::EncryptionKey;
use http::{HeaderName, HeaderValue};
use jiff::{SignedDuration, Timestamp};

/// Header that carries a failover token in requests and responses.
pub(crate) const FAILOVER_TOKEN_HEADER: HeaderName = HeaderName::from_static("conclave-pass");
const LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// Associated data that prevents other ciphertexts from being accepted as failover tokens.
const CONTEXT: &[u8] = b"console pass";

/// Issues and verifies failover tokens. Every node has the same key.
#[derive(Clone)]
pub(crate) struct FailoverTokens(pub(crate) EncryptionKey);

impl FailoverTokens {
    /// Issues a failover token for the given session token.
    pub(crate) fn issue(&self, token: &HeaderValue, now: Timestamp) -> Option<HeaderValue> {
        let text = format!("{} {}", (now + LIFETIME).as_second(), token.to_str().ok()?);
        let sealed = self.0.seal(text.as_bytes(), CONTEXT).ok()?;
        HeaderValue::try_from(URL_SAFE_NO_PAD.encode(sealed)).ok()
    }

    /// Returns the session token, or `None` if the failover token is invalid or has expired.
    pub(crate) fn verify(&self, failover_token: &HeaderValue, now: Timestamp) -> Option<HeaderValue> {
        let sealed = URL_SAFE_NO_PAD.decode(failover_token).ok()?;
        let text = String::from_utf8(self.0.open(&sealed, CONTEXT).ok()?).ok()?;
        let (expires_at, token) = text.split_once(' ')?;
        let is_valid = expires_at
            .parse::<i64>()
            .is_ok_and(|expires_at| now.as_second() < expires_at);
        is_valid.then(|| HeaderValue::from_str(token).ok())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_token_expires_and_is_bound_to_one_cluster() {
        let tokens = FailoverTokens(EncryptionKey::from_bytes(&[7; 32]).unwrap());
        let token = HeaderValue::from_static("ctok-a-b");
        let now = Timestamp::UNIX_EPOCH;
        let failover_token = tokens.issue(&token, now).unwrap();
        assert_eq!(
            tokens.verify(&failover_token, now + SignedDuration::from_secs(299)),
            Some(token.clone())
        );
        assert_eq!(tokens.verify(&failover_token, now + LIFETIME), None);
        assert_eq!(
            FailoverTokens(EncryptionKey::from_bytes(&[8; 32]).unwrap()).verify(&failover_token, now),
            None
        );
        assert_eq!(tokens.verify(&token, now), None);
    }
}
