//! Formats and parses addresses, which may be IPv4 addresses, IPv6 addresses or DNS names.

/// Returns whether a text is an IP address or a DNS name.
pub fn is_host(text: &str) -> bool {
    rustls::pki_types::ServerName::try_from(text).is_ok()
}

/// Returns a host as it appears in a URL: an IPv6 address is enclosed in brackets.
pub fn url_host(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

/// Returns `host:port`, for a URL or a socket.
pub fn host_port(host: &str, port: u16) -> String {
    format!("{}:{port}", url_host(host))
}

/// The inverse of [`host_port`].
pub fn split_host_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_ports_round_trip() {
        for (host, joined) in [
            ("192.0.2.1", "192.0.2.1:80"),
            ("::1", "[::1]:80"),
            ("a.test", "a.test:80"),
        ] {
            assert_eq!(host_port(host, 80), joined);
            assert_eq!(split_host_port(joined), Some((host, 80)));
        }
    }
}
