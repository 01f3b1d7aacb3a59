//! Limits the number of concurrent connections per listener, so that a single client cannot use all of them.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_runtime::process::open_file_limit;
use parking_lot::Mutex;

const MAX_CONNECTIONS: u64 = 4096;
/// A limiter allows one connection per this many file descriptors. The rest are left for other listeners and for the
/// other files that this process opens.
const FILE_LIMIT_DIVISOR: u64 = 8;
/// The number of client addresses that it takes to exhaust a limiter. Clients behind one load balancer, or watching
/// from one machine, share an address.
const ADDRESSES_TO_EXHAUST: u64 = 2;
/// Minimum interval between warnings about rejected connections, so that a client cannot flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Limits a listener's concurrent connections of one kind, in total and per client address.
#[derive(Clone)]
pub(crate) struct ConnectionLimiter {
    listener: &'static str,
    max_connections: u64,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: u64,
    by_client: HashMap<IpAddr, u64>,
    last_warning: Option<Instant>,
}

/// A permit for one connection. Dropping it releases the permit.
pub(crate) struct ConnectionPermit {
    limiter: ConnectionLimiter,
    client: IpAddr,
}

impl ConnectionLimiter {
    pub(crate) fn new(listener: &'static str) -> Self {
        Self::with_limit(listener, (open_file_limit() / FILE_LIMIT_DIVISOR).min(MAX_CONNECTIONS))
    }

    fn with_limit(listener: &'static str, max_connections: u64) -> Self {
        Self {
            listener,
            max_connections,
            usage: Arc::default(),
        }
    }

    /// Acquires a permit for a connection from `from`, or returns `None` if a limit has been reached.
    pub(crate) fn try_acquire(&self, from: IpAddr) -> Option<ConnectionPermit> {
        let client = client_key(from);
        let mut usage = self.usage.lock();
        let client_count = usage.by_client.get(&client).copied().unwrap_or_default();
        if usage.total >= self.max_connections || client_count >= self.max_connections.div_ceil(ADDRESSES_TO_EXHAUST) {
            if usage
                .last_warning
                .is_none_or(|last_warning| last_warning.elapsed() >= WARNING_INTERVAL)
            {
                usage.last_warning = Some(Instant::now());
                let listener = self.listener;
                let all = usage.total;
                tracing::warn!(
                    listener,
                    %from,
                    of_this_address = client_count,
                    all,
                    "rejecting connections: the connection limit has been reached"
                );
            }
            return None;
        }
        usage.total += 1;
        usage.by_client.insert(client, client_count + 1);
        let limiter = self.clone();
        Some(ConnectionPermit { limiter, client })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut usage = self.limiter.usage.lock();
        usage.total -= 1;
        if let Some(client_count) = usage.by_client.get_mut(&self.client) {
            *client_count -= 1;
            if *client_count == 0 {
                usage.by_client.remove(&self.client);
            }
        }
    }
}

/// Returns the key under which a client's connections are counted. IPv6 addresses are grouped by /64 prefix, because
/// one client controls the entire prefix.
fn client_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_per_address_and_total_limits() {
        let limiter = ConnectionLimiter::with_limit("test", 4);
        let take = |from: &str| limiter.try_acquire(from.parse().unwrap());
        let mut permits: Vec<_> = ["10.0.0.1", "::ffff:10.0.0.1"].map(take).into();
        assert!(permits.iter().all(Option::is_some));
        assert!(take("10.0.0.1").is_none(), "one address may use half of the permits");
        permits.extend(["fd00::1", "fd00::2"].map(take));
        assert!(take("fd00::3").is_none(), "an IPv6 /64 prefix counts as one client");
        assert!(permits.iter().all(Option::is_some));
        assert!(take("10.0.0.4").is_none(), "all permits are in use");
        permits.remove(0);
        assert!(take("10.0.0.1").is_some(), "a released permit can be acquired again");
        permits.clear();
        assert!(limiter.usage.lock().by_client.is_empty());
    }
}
