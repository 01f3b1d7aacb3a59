//! How many connections a listener has at once. A single client can't take them all.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use conclave_runtime::process::files_max;

const MOST: u64 = 4096;
/// Each is an open file. The rest is for other listeners, and for all else that this process opens.
const OF_FILES: u64 = 8;
/// So many addresses it takes to fill a listener. All who come through one load balancer, or watch from one machine, share one.
const ADDRESSES: u64 = 2;
/// Refusals are told so often: whoever causes them can't fill the log with them either.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// The places that a listener has for connections of one kind.
#[derive(Clone)]
pub(crate) struct Places {
    listener: &'static str,
    most: u64,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Default)]
struct Taken {
    all: u64,
    by: HashMap<IpAddr, u64>,
    told: Option<Instant>,
}

/// One connection's place. It is free again once this is dropped.
pub(crate) struct Place {
    places: Places,
    client: IpAddr,
}

impl Places {
    pub(crate) fn new(listener: &'static str) -> Self {
        Self::with(listener, (files_max() / OF_FILES).min(MOST))
    }

    fn with(listener: &'static str, most: u64) -> Self {
        Self {
            listener,
            most,
            taken: Arc::default(),
        }
    }

    /// A place for a connection from there, if there is one left for it.
    pub(crate) fn take(&self, from: IpAddr) -> Option<Place> {
        let client = client_at(from);
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let own = taken.by.get(&client).copied().unwrap_or_default();
        if taken.all >= self.most || own >= self.most.div_ceil(ADDRESSES) {
            if taken.told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
                taken.told = Some(Instant::now());
                let (listener, all) = (self.listener, taken.all);
                tracing::warn!(listener, %from, of_this_address = own, all, "rejecting connections: the connection limit has been reached");
            }
            return None;
        }
        taken.all += 1;
        taken.by.insert(client, own + 1);
        let places = self.clone();
        Some(Place { places, client })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock().unwrap_or_else(PoisonError::into_inner);
        taken.all -= 1;
        if let Some(own) = taken.by.get_mut(&self.client) {
            *own -= 1;
            if *own == 0 {
                taken.by.remove(&self.client);
            }
        }
    }
}

/// Who has one address of IPv6 has all that begin with the same 64 bits.
fn client_at(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_takes_a_part_and_all_together_no_more_than_there_are() {
        let places = Places::with("test", 4);
        let take = |from: &str| places.take(from.parse().unwrap());
        let mut held: Vec<_> = ["10.0.0.1", "::ffff:10.0.0.1"].map(take).into();
        assert!(held.iter().all(Option::is_some));
        assert!(take("10.0.0.1").is_none(), "half is taken");
        held.extend(["fd00::1", "fd00::2"].map(take));
        assert!(take("fd00::3").is_none(), "one network of IPv6 is one client");
        assert!(held.iter().all(Option::is_some));
        assert!(take("10.0.0.4").is_none(), "all are taken");
        held.remove(0);
        assert!(take("10.0.0.1").is_some(), "what is free can be taken again");
        held.clear();
        assert!(places.taken.lock().unwrap().by.is_empty());
    }
}
