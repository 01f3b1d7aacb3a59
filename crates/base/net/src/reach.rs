//! Keeps a client from addresses. Names are checked by what they resolve to for each connection, so that none can change in between.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::client::legacy::connect::dns::Name;

/// Where a client may go: anywhere by default.
#[derive(Debug, Clone, Default)]
pub struct Reach(Option<Arc<Fence>>);

#[derive(Debug)]
struct Fence {
    nodes: Vec<IpAddr>,
    allowed: Vec<IpAddr>,
}

impl Reach {
    /// Neither to this machine, link-local addresses nor `nodes`, but for those that are `allowed`.
    #[must_use]
    pub fn outside(nodes: Vec<IpAddr>, allowed: Vec<IpAddr>) -> Self {
        Self(Some(Arc::new(Fence { nodes, allowed })))
    }

    pub(crate) fn check(&self, address: IpAddr) -> io::Result<()> {
        let address = address.to_canonical();
        let Some(fence) = self.0.as_ref().filter(|fence| !fence.allowed.contains(&address)) else {
            return Ok(());
        };
        let (is_link_local, any) = match address {
            IpAddr::V4(address) => (address.is_link_local(), "0.0.0.0:0"),
            IpAddr::V6(address) => (address.is_unicast_link_local(), "[::]:0"),
        };
        // The route to an address of this machine begins there. Nothing is sent.
        let is_here = || {
            UdpSocket::bind(any)
                .and_then(|socket| socket.connect((address, 9)).and(socket.local_addr()))
                .is_ok_and(|from| from.ip() == address)
        };
        if is_link_local
            || address.is_loopback()
            || address.is_unspecified()
            || fence.nodes.contains(&address)
            || is_here()
        {
            return Err(io::Error::other(format!(
                "{address} is a cluster or link-local address: upload the file directly, or add the address to \
                 uploads.allowed_addresses"
            )));
        }
        Ok(())
    }
}

impl tower::Service<Name> for Reach {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let reach = self.clone();
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let (open, closed): (Vec<_>, Vec<_>) = found.partition(|address| reach.check(address.ip()).is_ok());
            closed
                .first()
                .filter(|_| open.is_empty())
                .map_or(Ok(()), |address| reach.check(address.ip()))?;
            Ok(open.into_iter())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_near_is_closed_unless_it_is_allowed() {
        let address = |text: &str| text.parse().unwrap();
        let reach = Reach::outside(vec![address("192.0.2.1")], vec![address("127.0.0.9")]);
        for closed in [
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
                reach.check(address(closed)).is_err() && Reach::default().check(address(closed)).is_ok(),
                "{closed}"
            );
        }
        reach.check(address("127.0.0.9")).unwrap();
    }
}
