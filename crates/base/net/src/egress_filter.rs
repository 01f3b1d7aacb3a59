//! Egress filter that protects against server-side request forgery (SSRF). Host names are resolved and checked for each
//! connection, so DNS rebinding cannot bypass the filter. Only an HTTP proxy resolves a name a second time.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::client::legacy::connect::dns::Name;

/// Restricts the addresses that a client may connect to. The default allows all addresses.
#[derive(Debug, Clone, Default)]
pub struct EgressFilter {
    rules: Option<Arc<FilterRules>>,
    trusts_proxy: bool,
}

#[derive(Debug)]
struct FilterRules {
    nodes: Vec<IpAddr>,
    allowed: Vec<IpAddr>,
}

impl EgressFilter {
    /// Creates a filter that blocks this machine, link-local addresses and `nodes`, except for the addresses in
    /// `allowed`.
    #[must_use]
    pub fn external_only(nodes: Vec<IpAddr>, allowed: Vec<IpAddr>) -> Self {
        Self {
            rules: Some(Arc::new(FilterRules { nodes, allowed })),
            trusts_proxy: false,
        }
    }

    /// Sets whether an HTTP proxy gets the names that this machine cannot resolve, and so cannot check.
    #[must_use]
    pub fn trusting_proxy(self, trusts_proxy: bool) -> Self {
        Self { trusts_proxy, ..self }
    }

    pub(crate) fn check(&self, address: IpAddr) -> io::Result<()> {
        let address = address.to_canonical();
        let Some(rules) = self.rules.as_ref().filter(|rules| !rules.allowed.contains(&address)) else {
            return Ok(());
        };
        let (is_link_local, any) = match address {
            IpAddr::V4(address) => (address.is_link_local(), "0.0.0.0:0"),
            IpAddr::V6(address) => (address.is_unicast_link_local(), "[::]:0"),
        };
        // The route to a local address has that same address as its source. Connecting a UDP socket sends no packets.
        let is_local = || {
            UdpSocket::bind(any)
                .and_then(|socket| socket.connect((address, 9)).and(socket.local_addr()))
                .is_ok_and(|from| from.ip() == address)
        };
        if is_link_local
            || address.is_loopback()
            || address.is_unspecified()
            || rules.nodes.contains(&address)
            || is_local()
        {
            return Err(io::Error::other(format!(
                "{address} is a cluster or link-local address: use another one, or add the address to \
                 uploads.allowed_addresses"
            )));
        }
        Ok(())
    }

    /// Checks a name that a proxy will resolve.
    #[expect(clippy::disallowed_methods, reason = "the server is outside the cluster")]
    pub(crate) async fn check_name(&self, name: &str) -> io::Result<()> {
        if self.rules.is_none() {
            return Ok(());
        }
        match tokio::net::lookup_host((name, 0)).await {
            Ok(mut addresses) => addresses.try_for_each(|address| self.check(address.ip())),
            Err(_) if self.trusts_proxy => Ok(()),
            Err(error) => Err(io::Error::other(format!(
                "failed to resolve {name}: {error}. If only the proxy can resolve it, set uploads.trust_proxy"
            ))),
        }
    }
}

impl tower::Service<Name> for EgressFilter {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    #[expect(clippy::disallowed_methods, reason = "the server is outside the cluster")]
    fn call(&mut self, name: Name) -> Self::Future {
        let egress_filter = self.clone();
        Box::pin(async move {
            let resolved = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let (permitted, blocked): (Vec<_>, Vec<_>) =
                resolved.partition(|address| egress_filter.check(address.ip()).is_ok());
            blocked
                .first()
                .filter(|_| permitted.is_empty())
                .map_or(Ok(()), |address| egress_filter.check(address.ip()))?;
            Ok(permitted.into_iter())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn internal_addresses_are_blocked_unless_allowed() {
        let address = |text: &str| text.parse().unwrap();
        let egress_filter = EgressFilter::external_only(vec![address("192.0.2.1")], vec![address("127.0.0.9")]);
        for blocked in [
            "127.0.0.1",
            "::1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
            "::",
            "169.254.0.7",
            "fe80::7",
            "192.0.2.1",
        ] {
            assert!(
                egress_filter.check(address(blocked)).is_err()
                    && EgressFilter::default().check(address(blocked)).is_ok(),
                "{blocked}"
            );
        }
        egress_filter.check(address("127.0.0.9")).unwrap();
    }
}
