//! Resolves the names of nodes, and keeps their last known addresses for as long as the name server fails.
//!
//! An outdated address is safe, because TLS verifies the server. The manager also stores the addresses in a file, for
//! its next start and for the command line.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::NetError;

const FILE: &str = "resolved-names.json";
/// The minimum time between two lookups of a name.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// A caller waits briefly for the refresh of an older result. The manager refreshes its peers' names more often.
const STALE_AFTER: Duration = Duration::from_secs(10);
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// The IP addresses of each DNS name.
pub type ResolvedNames = BTreeMap<String, Vec<IpAddr>>;

static CACHE: Mutex<BTreeMap<String, watch::Sender<Entry>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Entry {
    addresses: Vec<IpAddr>,
    last_error: String,
    /// The end of the latest lookup.
    checked_at: Option<Instant>,
    is_resolving: bool,
}

fn entry(name: &str) -> watch::Sender<Entry> {
    CACHE.lock().entry(name.to_owned()).or_default().clone()
}

/// Returns the IP addresses of a node, or its last known addresses if the name server fails or is slow. The cache never
/// shrinks, so `host` must not come from a request.
///
/// # Errors
/// Fails if the host is a name that has never been resolved.
pub async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    match host.parse() {
        Ok(address) => Ok(vec![address]),
        Err(_) => resolve_with(host, resolve_uncached).await,
    }
}

/// Resolves a host with the system's resolver. This function blocks.
///
/// # Errors
/// Fails if the name is unknown, or the name server does not respond.
#[expect(clippy::disallowed_methods, reason = "this is the shared implementation")]
pub fn resolve_uncached(host: &str) -> io::Result<Vec<IpAddr>> {
    let addresses = (host, 0).to_socket_addrs()?;
    Ok(addresses.map(|address| address.ip()).collect())
}

/// Returns the last known addresses of a name, without a lookup.
pub fn last_known_addresses(name: &str) -> Vec<IpAddr> {
    entry(name).borrow().addresses.clone()
}

type Lookup = fn(&str) -> io::Result<Vec<IpAddr>>;

async fn resolve_with(name: &str, lookup: Lookup) -> io::Result<Vec<IpAddr>> {
    let entry = entry(name);
    let is_unknown = entry.borrow().addresses.is_empty();
    let is_stale = entry.borrow().is_refresh_due(STALE_AFTER);
    start_refresh(name, &entry, lookup);

    let mut changes = entry.subscribe();
    let refreshed = async { drop(changes.wait_for(|entry| !entry.is_resolving).await) };
    if is_unknown {
        refreshed.await;
    } else if is_stale {
        let _refreshed_or_timed_out = tokio::time::timeout(REFRESH_TIMEOUT, refreshed).await;
    }
    let entry = entry.borrow();
    if entry.addresses.is_empty() {
        return Err(io::Error::other(format!(
            "failed to resolve {name}: {}",
            entry.last_error
        )));
    }
    Ok(entry.addresses.clone())
}

/// Starts a lookup if one is due. It gets its own thread, because a runtime waits for its blocking pool when it stops.
fn start_refresh(name: &str, entry: &watch::Sender<Entry>, lookup: Lookup) {
    if !entry.send_if_modified(Entry::start_lookup_if_due) {
        return;
    }
    let owned_name = name.to_owned();
    let shared_entry = entry.clone();
    let spawned = std::thread::Builder::new().name("name lookup".into()).spawn(move || {
        let result = lookup(&owned_name);
        shared_entry.send_modify(|entry| entry.finish_lookup(&owned_name, result));
    });
    if let Err(error) = spawned {
        entry.send_modify(|entry| entry.finish_lookup(name, Err(error)));
    }
}

impl Entry {
    fn is_refresh_due(&self, max_age: Duration) -> bool {
        !self.is_resolving && self.checked_at.is_none_or(|at| at.elapsed() >= max_age)
    }

    fn start_lookup_if_due(&mut self) -> bool {
        let is_due = self.is_refresh_due(REFRESH_INTERVAL);
        self.is_resolving |= is_due;
        is_due
    }

    fn finish_lookup(&mut self, name: &str, result: io::Result<Vec<IpAddr>>) {
        self.is_resolving = false;
        self.checked_at = Some(Instant::now());
        match result {
            Ok(addresses) => {
                self.addresses = addresses;
                self.last_error.clear();
            }
            Err(error) => {
                if self.last_error.is_empty() && !self.addresses.is_empty() {
                    tracing::warn!(name, %error, "failed to resolve a node's name; using its last known address");
                }
                self.last_error = error.to_string();
            }
        }
    }
}

/// Stores the nodes' addresses in the identity directory. This function blocks.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn store_resolved_names(dir: &Path, names: &ResolvedNames) -> Result<(), NetError> {
    crate::identity::write(dir, FILE, 0o644, serde_json::json!(names).to_string().as_bytes())
}

/// Adds the stored addresses to the cache. The node works without them for as long as the name server does.
pub(crate) fn load(dir: &Path) {
    let path = dir.join(FILE);
    let names: ResolvedNames = match std::fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(names) => names,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "failed to read the last known addresses; ignoring them");
            return;
        }
    };
    for (name, addresses) in names {
        entry(&name).send_modify(|entry| {
            if entry.addresses.is_empty() {
                entry.addresses = addresses;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const OLD: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
    const NEW: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3));

    /// Resolves a name after a new lookup has finished.
    async fn after_lookup(name: &str, lookup: Lookup) -> io::Result<Vec<IpAddr>> {
        let entry = entry(name);
        let mut changes = entry.subscribe();
        drop(changes.wait_for(|entry| !entry.is_resolving).await);
        entry.send_modify(|entry| entry.checked_at = None);
        start_refresh(name, &entry, lookup);
        drop(changes.wait_for(|entry| !entry.is_resolving).await);
        resolve_with(name, lookup).await
    }

    #[tokio::test]
    async fn a_name_keeps_its_last_address_until_a_lookup_succeeds() {
        let fail: Lookup = |_| Err(io::Error::other("no name server"));
        let error = after_lookup("a.test", fail).await.unwrap_err();
        assert_eq!(error.to_string(), "failed to resolve a.test: no name server");
        assert_eq!(after_lookup("a.test", |_| Ok(vec![OLD])).await.unwrap(), [OLD]);
        assert_eq!(after_lookup("a.test", fail).await.unwrap(), [OLD]);
        assert_eq!(after_lookup("a.test", |_| Ok(vec![NEW])).await.unwrap(), [NEW]);
    }

    #[tokio::test]
    async fn a_stored_address_is_used_while_the_name_server_hangs() {
        let dir = tempfile::tempdir().unwrap();
        store_resolved_names(dir.path(), &[("b.test".to_owned(), vec![OLD])].into()).unwrap();
        load(dir.path());
        let hang: Lookup = |_| loop {
            std::thread::park();
        };
        assert_eq!(resolve_with("b.test", hang).await.unwrap(), [OLD]);
        let second = futures::FutureExt::now_or_never(resolve_with("b.test", hang));
        assert_eq!(second.expect("only the first caller waits").unwrap(), [OLD]);
    }
}
