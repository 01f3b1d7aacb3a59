//! A node's advertised address.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// An IP address or a DNS name, in canonical form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Host(String);

impl Host {
    /// Returns the IP address, unless this is a name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err(format!(
                "other nodes cannot connect to {text}: use this machine's own address, and set node.listen to listen \
                 on all addresses"
            )),
            Ok(ip) => Ok(Self(ip.to_canonical().to_string())),
            Err(_) if is_dns_name(&text) => Ok(Self(text.to_ascii_lowercase())),
            Err(_) => Err(format!(
                "{text:?} is neither an IP address nor a DNS name: give it without a port, brackets or a scheme"
            )),
        }
    }
}

fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // A name that ends in a number is a mistyped IPv4 address.
    let ends_in_number = text
        .rsplit('.')
        .take(1)
        .any(|last| last.chars().all(|c| c.is_ascii_digit()));
    text.len() <= 253 && text.split('.').all(is_label) && !ends_in_number
}

impl std::ops::Deref for Host {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_canonical_or_rejected() {
        let parse = |text: &str| Host::try_from(text.to_owned()).map(|host| host.to_string());
        assert_eq!(parse("2001:DB8:0::1").unwrap(), "2001:db8::1");
        assert_eq!(parse("::ffff:192.0.2.1").unwrap(), "192.0.2.1");
        assert_eq!(parse("Node1.Example.org").unwrap(), "node1.example.org");
        for invalid in [
            "",
            "0.0.0.0",
            "::",
            "[::1]",
            "a:8300",
            "https://a",
            "192.0.2.256",
            "a..b",
            "-a",
            "a_b",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
