//! The cookies of logins that wait for the identity provider. Each login has its own, so that two tabs do not disturb
//! each other. It is encrypted with a cluster-wide key, so any node can finish the login and none stores anything.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use conclave_auth::PendingLogin;
use conclave_net::{EncryptionKey, NetError};
use http::{HeaderMap, header};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The prefix keeps a neighbouring subdomain from setting the cookie, and so from logging a victim in as someone else.
const PREFIX: &str = "__Host-conclave_login_";
const LIFETIME_SECONDS: i64 = 600;
/// Browsers send all these cookies with every request, and servers limit the size of headers.
const MAX_PENDING: usize = 5;

#[derive(Serialize, Deserialize)]
pub(crate) struct Pending {
    pub(crate) login: PendingLogin,
    /// The page to open afterwards.
    pub(crate) to: String,
    expires_at: i64,
}

#[derive(Clone)]
pub(crate) struct PendingLoginCookies(pub(crate) EncryptionKey);

/// The provider's redirect is a cross-site request, so `SameSite` cannot be `Strict`.
fn set_cookie(state: &str, value: &str, seconds: i64) -> String {
    format!("{PREFIX}{state}={value}; Path=/; Max-Age={seconds}; HttpOnly; Secure; SameSite=Lax")
}

/// Returns the state and the value of each pending login, oldest first.
fn cookies(headers: &HeaderMap) -> Vec<(&str, &str)> {
    let lines = headers
        .get_all(header::COOKIE)
        .into_iter()
        .filter_map(|line| line.to_str().ok());
    let pairs = lines.flat_map(|line| line.split(';'));
    pairs
        .filter_map(|pair| pair.trim().strip_prefix(PREFIX)?.split_once('='))
        .collect()
}

impl Pending {
    /// Returns the `Set-Cookie` value that deletes this login's cookie.
    pub(crate) fn removal(&self) -> String {
        set_cookie(&self.login.state, "", 0)
    }
}

impl PendingLoginCookies {
    /// Returns the `Set-Cookie` values that store a login, and that delete the oldest ones if there are too many.
    pub(crate) fn store(
        &self,
        headers: &HeaderMap,
        login: PendingLogin,
        to: &str,
        now: Timestamp,
    ) -> Result<Vec<String>, NetError> {
        let pending = Pending {
            login,
            to: to.to_owned(),
            expires_at: now.as_second() + LIFETIME_SECONDS,
        };
        let state = &pending.login.state;
        let sealed = self
            .0
            .seal(serde_json::json!(pending).to_string().as_bytes(), state.as_bytes())?;
        let excess = cookies(headers).into_iter().rev().skip(MAX_PENDING - 1);
        let mut values: Vec<String> = excess.map(|(state, _)| set_cookie(state, "", 0)).collect();
        values.push(set_cookie(state, &URL_SAFE_NO_PAD.encode(sealed), LIFETIME_SECONDS));
        Ok(values)
    }

    /// Returns the login with this state, if this browser has begun it and it has not expired.
    pub(crate) fn find(&self, headers: &HeaderMap, state: &str, now: Timestamp) -> Option<Pending> {
        let (_, value) = cookies(headers).into_iter().find(|(name, _)| *name == state)?;
        let sealed = URL_SAFE_NO_PAD.decode(value).ok()?;
        let plaintext = self.0.open(&sealed, state.as_bytes()).ok()?;
        let pending: Pending = serde_json::from_slice(&plaintext).ok()?;
        (now.as_second() < pending.expires_at).then_some(pending)
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn a_cookie_works_only_for_its_own_state_and_for_ten_minutes() {
        let cookies = PendingLoginCookies(EncryptionKey::generate().unwrap());
        let login = serde_json::from_str(r#"{"state": "one", "nonce": "n", "verifier": "v"}"#).unwrap();
        let now = Timestamp::UNIX_EPOCH;
        let stored = cookies.store(&HeaderMap::new(), login, "/console", now).unwrap();
        let (cookie, _) = stored[0].split_once(';').unwrap();
        let find = |cookie: &str, state, minutes| {
            let headers = HeaderMap::from_iter([(header::COOKIE, cookie.parse().unwrap())]);
            cookies
                .find(&headers, state, now + SignedDuration::from_mins(minutes))
                .is_some()
        };
        assert!(find(cookie, "one", 9));
        assert!(!find(cookie, "one", 10));
        assert!(!find(cookie, "two", 0));
        assert!(!find(&cookie.replace("login_one=", "login_two="), "two", 0));
    }
}
