//! Decides which refused requests get an entry of their own, and counts the others.
//!
//! Each budget is renewed with the next window, unless it was overdrawn in the last one. A flood therefore adds a fixed
//! number of entries, however long it lasts. Users and unauthenticated clients have separate budgets.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;

use conclave_store::{AuditRecord, KeyedAuditRecord};
use jiff::Timestamp;
use uuid::Uuid;

/// The creator of an entry for a client that gave no name.
pub const ANONYMOUS: &str = "(anonymous)";

// The entries that one node writes in a window.
const MAX_EQUAL_ENTRIES: u32 = 5;
const MAX_PER_USER: u32 = 100;
const MAX_OF_ALL_USERS: u32 = 500;
/// Each user gets this many entries even if other users have spent their common budget.
const MIN_PER_USER: u32 = 3;
const MAX_PER_ADDRESS: u32 = 20;
const MAX_OF_ALL_ADDRESSES: u32 = 100;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Caller {
    User(String),
    /// A client without a valid login.
    Address(IpAddr),
    /// The clients without a valid login that arrive after their common budget is spent.
    OtherAddresses,
}

#[derive(Default)]
struct Budget {
    requests: u32,
    was_overdrawn: bool,
}

impl Budget {
    /// Counts a request, and returns whether it is within the limit.
    fn take(&mut self, limit: u32) -> bool {
        self.requests = self.requests.saturating_add(1);
        !self.was_overdrawn && self.requests <= limit
    }

    /// Starts a window, and returns whether the budget stays closed in it.
    fn renew(&mut self, limit: u32) -> bool {
        self.was_overdrawn = std::mem::take(&mut self.requests) > limit;
        self.was_overdrawn
    }
}

fn take<K: Eq + Hash>(budgets: &mut HashMap<K, Budget>, key: K, limit: u32) -> bool {
    budgets.entry(key).or_default().take(limit)
}

/// The requests of one caller that got no entry. One entry shows their number.
#[derive(Debug, Clone)]
pub(crate) struct SuppressedCount {
    caller: Caller,
    key: Uuid,
    requests: u64,
    saved_requests: u64,
    has_grown_in_window: bool,
    first_at: Timestamp,
    last_at: Timestamp,
    last_source: IpAddr,
}

impl SuppressedCount {
    pub(crate) fn to_record(&self) -> KeyedAuditRecord {
        let creator = match &self.caller {
            Caller::User(name) => name.as_str(),
            Caller::Address(_) | Caller::OtherAddresses => ANONYMOUS,
        };
        KeyedAuditRecord {
            key: self.key,
            at: self.last_at,
            record: AuditRecord::suppressed(creator, self.requests, self.first_at, self.last_source),
        }
    }
}

#[derive(Default)]
pub(crate) struct RefusalLimit {
    /// The budgets of the records that were admitted, by their fingerprints.
    equal_records: HashMap<u64, Budget>,
    users: HashMap<String, Budget>,
    addresses: HashMap<IpAddr, Budget>,
    all_users: Budget,
    all_addresses: Budget,
    suppressed: HashMap<Caller, SuppressedCount>,
}

impl RefusalLimit {
    /// Returns whether a refusal gets an entry. Otherwise it is counted.
    pub(crate) fn admit(&mut self, caller: Caller, fingerprint: u64, source: IpAddr, now: Timestamp) -> bool {
        // A client that repeats one request must not spend the budget that its other requests need.
        let equal = self.equal_records.get_mut(&fingerprint);
        let is_repeated_too_often = equal.is_some_and(|budget| !budget.take(MAX_EQUAL_ENTRIES));
        if !is_repeated_too_often && self.take_for(&caller) {
            if !self.equal_records.contains_key(&fingerprint) {
                take(&mut self.equal_records, fingerprint, MAX_EQUAL_ENTRIES);
            }
            return true;
        }
        let counted_for = match caller {
            Caller::Address(address) if !is_repeated_too_often && !self.addresses.contains_key(&address) => {
                Caller::OtherAddresses
            }
            known => known,
        };
        self.count(counted_for, source, now);
        false
    }

    fn take_for(&mut self, caller: &Caller) -> bool {
        match caller {
            Caller::User(name) => {
                let own = self.users.entry(name.clone()).or_default();
                own.take(MAX_PER_USER) && (self.all_users.take(MAX_OF_ALL_USERS) || own.requests <= MIN_PER_USER)
            }
            Caller::Address(address) => match self.addresses.get_mut(address) {
                Some(own) => own.take(MAX_PER_ADDRESS) && self.all_addresses.take(MAX_OF_ALL_ADDRESSES),
                // Only an admitted address is remembered, which bounds the memory.
                None => {
                    self.all_addresses.take(MAX_OF_ALL_ADDRESSES)
                        && take(&mut self.addresses, *address, MAX_PER_ADDRESS)
                }
            },
            Caller::OtherAddresses => false,
        }
    }

    fn count(&mut self, caller: Caller, source: IpAddr, now: Timestamp) {
        let new_count = || SuppressedCount {
            caller: caller.clone(),
            key: Uuid::new_v4(),
            requests: 0,
            saved_requests: 0,
            has_grown_in_window: true,
            first_at: now,
            last_at: now,
            last_source: source,
        };
        let count = self.suppressed.entry(caller.clone()).or_insert_with(new_count);
        count.requests += 1;
        count.has_grown_in_window = true;
        count.last_at = now;
        count.last_source = source;
    }

    pub(crate) fn start_window(&mut self) {
        self.equal_records.retain(|_, budget| budget.renew(MAX_EQUAL_ENTRIES));
        self.users.retain(|_, budget| budget.renew(MAX_PER_USER));
        self.addresses.retain(|_, budget| budget.renew(MAX_PER_ADDRESS));
        self.all_users.renew(MAX_OF_ALL_USERS);
        self.all_addresses.renew(MAX_OF_ALL_ADDRESSES);
        self.suppressed
            .retain(|_, count| std::mem::take(&mut count.has_grown_in_window) || count.saved_requests < count.requests);
    }

    pub(crate) fn unsaved_counts(&self) -> Vec<SuppressedCount> {
        let counts = self.suppressed.values();
        counts
            .filter(|count| count.saved_requests < count.requests)
            .cloned()
            .collect()
    }

    pub(crate) fn mark_saved(&mut self, saved: &SuppressedCount) {
        if let Some(count) = self.suppressed.get_mut(&saved.caller) {
            count.saved_requests = saved.requests;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[derive(Default)]
    struct Requests {
        limit: RefusalLimit,
        sent: u64,
        admitted: u64,
    }

    impl Requests {
        fn send(&mut self, caller: Caller, fingerprint: u64) -> bool {
            let source = Ipv4Addr::LOCALHOST.into();
            let is_admitted = self.limit.admit(caller, fingerprint, source, Timestamp::UNIX_EPOCH);
            self.sent += 1;
            self.admitted += u64::from(is_admitted);
            is_admitted
        }

        fn send_distinct(&mut self, caller: Caller) -> bool {
            self.send(caller, self.sent + 1000)
        }

        /// Returns the entries of the log, after checking that they account for every request.
        fn entries(&self) -> u64 {
            let counts = self.limit.unsaved_counts();
            let suppressed: u64 = counts.iter().map(|count| count.requests).sum();
            assert_eq!(self.admitted + suppressed, self.sent);
            self.admitted + counts.len() as u64
        }
    }

    fn user(name: impl ToString) -> Caller {
        Caller::User(name.to_string())
    }

    fn address(number: u64) -> Caller {
        Caller::Address(Ipv4Addr::from(number as u32).into())
    }

    #[test]
    fn lasting_flood_adds_no_entries_after_its_first_window() {
        let floods: [fn(u64) -> Caller; 3] = [|_| user("eve"), |_| address(1), address];
        for caller_of in floods {
            let mut requests = Requests::default();
            let mut entries = Vec::new();
            for _window in 0..3 {
                for _ in 0..2000 {
                    requests.send_distinct(caller_of(requests.sent));
                }
                entries.push(requests.entries());
                requests.limit.start_window();
            }
            assert!(entries[0] <= 101 && entries == [entries[0]; 3], "{entries:?}");
            assert!(requests.send_distinct(user("ada")));
            requests.limit.start_window();
            assert!(requests.send_distinct(caller_of(0)), "a quiet window renews the budget");
        }
    }

    #[test]
    fn flood_of_many_users_leaves_room_for_other_callers() {
        let mut requests = Requests::default();
        for number in 0..20_000 {
            requests.send_distinct(user(number % 100));
        }
        assert_eq!(requests.entries(), u64::from(MAX_OF_ALL_USERS) + 100);
        assert!(requests.send_distinct(user("ada")));
        assert!(requests.send_distinct(address(1)));
    }

    #[test]
    fn repeated_request_does_not_hide_another_one_of_its_caller() {
        let mut requests = Requests::default();
        for _window in 0..3 {
            for _ in 0..1000 {
                requests.send(user("dashboard"), 1);
            }
            requests.limit.start_window();
        }
        assert_eq!(requests.entries(), u64::from(MAX_EQUAL_ENTRIES) + 1);
        assert!(requests.send(user("dashboard"), 2));
    }

    #[test]
    fn count_is_forgotten_only_after_it_was_saved() {
        let mut requests = Requests::default();
        for _ in 0..10 {
            requests.send(user("eve"), 1);
        }
        requests.limit.start_window();
        requests.limit.start_window();
        let count = requests.limit.unsaved_counts().remove(0);
        requests.limit.mark_saved(&count);
        assert!(requests.limit.unsaved_counts().is_empty());
        requests.limit.start_window();
        assert!(requests.limit.suppressed.is_empty());
    }
}
