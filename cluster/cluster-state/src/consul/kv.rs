//! The key-value store, with the sessions that lock its keys (docs/reference/consul.md#keys).
//!
//! Indexes are Raft log indexes. A write that changes nothing does not update them. A deleted key leaves a tombstone,
//! so that the index of a prefix increases when a key below it is deleted. When there are too many tombstones, the
//! oldest are replaced by a single index that applies to all keys.

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};

use super::sessions::{Behavior, SessionId};
use super::value::Value;

/// Above this number, the oldest tombstones are pruned. A watcher that missed this many deletions gets one spurious
/// wakeup.
const MAX_TOMBSTONES: usize = 20_000;

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEntry {
    /// Any string. Keys are compared byte by byte.
    pub key: Arc<str>,
    pub value: Value,
    /// An opaque number that the client sets.
    pub flags: u64,
    /// The session that holds the lock.
    pub session: Option<SessionId>,
    /// The number of times that the lock was acquired. Together with the key and the session, it forms a fencing token.
    pub lock_index: u64,
    /// The Raft index at which the key was created.
    pub create_index: u64,
    /// The Raft index of the last change.
    pub modify_index: u64,
}

/// The effect of a write on the key's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LockAction {
    Keep,
    Acquire(SessionId),
    Release,
}

/// The key-value store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Kv {
    entries: OrdMap<Arc<str>, Arc<KvEntry>>,
    held: OrdMap<SessionId, OrdSet<Arc<str>>>,
    tombstones: OrdMap<Arc<str>, u64>,
    /// The tombstones in creation order. Some are stale, because the key was recreated.
    buried: Vector<(u64, Arc<str>)>,
    floor: u64,
    index: u64,
}

impl Kv {
    /// Returns the entries in byte order. The map is persistent, so the cost of comparing two versions is proportional
    /// to their difference.
    pub fn entries(&self) -> &OrdMap<Arc<str>, Arc<KvEntry>> {
        &self.entries
    }

    pub fn get(&self, key: &str) -> Option<&Arc<KvEntry>> {
        self.entries.get(key)
    }

    /// Returns the entries whose keys start with `prefix`, in byte order.
    pub fn list<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<KvEntry>> {
        prefix_range(&self.entries, prefix).map(|(_, entry)| entry)
    }

    /// Returns the distinct keys that start with `prefix`, each truncated after the first `separator` that follows the
    /// prefix.
    pub fn names(&self, prefix: &str, separator: Option<&str>) -> Vec<String> {
        let separator = separator.filter(|separator| !separator.is_empty());
        let mut names = Vec::new();
        let mut start = Some(prefix.to_owned());
        while let Some(first) = start.take() {
            for (key, _) in self
                .entries
                .range::<_, str>((Bound::Included(first.as_str()), Bound::Unbounded))
            {
                let Some(rest) = key.strip_prefix(prefix) else { break };
                let found = separator.and_then(|separator| Some(rest.find(separator)? + separator.len()));
                let Some(length) = found else {
                    names.push(key.to_string());
                    continue;
                };
                let dir = &key[..prefix.len() + length];
                names.push(dir.to_owned());
                // The scan seeks past the other keys in this directory instead of visiting them.
                start = prefix_upper_bound(dir);
                break;
            }
        }
        names
    }

    /// Returns the keys that `session` has locked.
    pub fn held_by(&self, session: &SessionId) -> impl Iterator<Item = &Arc<str>> {
        self.held.get(session).into_iter().flatten()
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the index of the last change to any key.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the index for a query of one key: its modify index, or the index of the entire store if the key does not
    /// exist.
    pub fn index_of_key(&self, key: &str) -> u64 {
        self.entries.get(key).map_or(self.index, |entry| entry.modify_index)
    }

    /// Returns the index for a prefix query: that of the last change or deletion below `prefix`, or the index of the
    /// entire store if no key has the prefix.
    pub fn index_of_prefix(&self, prefix: &str) -> u64 {
        if prefix.is_empty() {
            return self.index;
        }
        match self.list(prefix).map(|entry| entry.modify_index).max() {
            None => self.index,
            Some(changed) => {
                let deleted = prefix_range(&self.tombstones, prefix).map(|(_, index)| *index).max();
                changed.max(deleted.unwrap_or(0)).max(self.floor)
            }
        }
    }

    pub(super) fn store(&mut self, index: u64, key: &Arc<str>, value: Value, flags: u64, lock: LockAction) {
        let old = self.entries.get(key);
        let (session, lock_index) = match (old, lock) {
            (None, LockAction::Keep | LockAction::Release) => (None, 0),
            (None, LockAction::Acquire(session)) => (Some(session), 1),
            (Some(old), LockAction::Keep) => (old.session, old.lock_index),
            (Some(old), LockAction::Release) => (None, old.lock_index),
            (Some(old), LockAction::Acquire(session)) if old.session == Some(session) => {
                (Some(session), old.lock_index)
            }
            (Some(old), LockAction::Acquire(session)) => (Some(session), old.lock_index + 1),
        };
        if old.is_some_and(|old| old.value == value && old.flags == flags && old.session == session) {
            return;
        }
        let create_index = old.map_or(index, |old| old.create_index);
        let before = old.and_then(|old| old.session);
        if before != session {
            self.remove_from_held(before, key);
            if let Some(session) = session {
                self.held.entry(session).or_default().insert(Arc::clone(key));
            }
        }
        let entry = KvEntry {
            key: Arc::clone(key),
            value,
            flags,
            session,
            lock_index,
            create_index,
            modify_index: index,
        };
        self.entries.insert(Arc::clone(key), Arc::new(entry));
        self.tombstones.remove(key);
        self.index = index;
    }

    pub(super) fn delete(&mut self, index: u64, key: &str) {
        let Some(entry) = self.entries.remove(key) else { return };
        self.remove_from_held(entry.session, key);
        self.tombstones.insert(Arc::clone(&entry.key), index);
        self.buried.push_back((index, Arc::clone(&entry.key)));
        self.index = index;
        if self.buried.len() > MAX_TOMBSTONES {
            self.prune_tombstones();
        }
    }

    pub(super) fn delete_tree(&mut self, index: u64, prefix: &str) {
        let keys: Vec<Arc<str>> = self.list(prefix).map(|entry| Arc::clone(&entry.key)).collect();
        for key in keys {
            self.delete(index, &key);
        }
    }

    /// Releases or deletes every key that `session` has locked, and returns those keys.
    pub(super) fn release_all(&mut self, index: u64, session: SessionId, behavior: Behavior) -> Vec<Arc<str>> {
        let keys: Vec<Arc<str>> = self.held_by(&session).cloned().collect();
        for key in &keys {
            match behavior {
                Behavior::Delete => self.delete(index, key),
                Behavior::Release => {
                    if let Some(entry) = self.entries.get(key).cloned() {
                        self.store(index, key, entry.value.clone(), entry.flags, LockAction::Release);
                    }
                }
            }
        }
        keys
    }

    fn remove_from_held(&mut self, session: Option<SessionId>, key: &str) {
        let Some(session) = session else { return };
        let Some(keys) = self.held.get_mut(&session) else {
            return;
        };
        keys.remove(key);
        if keys.is_empty() {
            self.held.remove(&session);
        }
    }

    fn prune_tombstones(&mut self) {
        while self.buried.len() > MAX_TOMBSTONES / 2
            && let Some((index, key)) = self.buried.pop_front()
        {
            self.floor = self.floor.max(index);
            if self.tombstones.get(&key) == Some(&index) {
                self.tombstones.remove(&key);
            }
        }
    }
}

/// Returns the smallest string that sorts after all strings that start with `prefix`, or `None` if there is none. In
/// UTF-8, byte order equals character order.
fn prefix_upper_bound(prefix: &str) -> Option<String> {
    let mut text = prefix.to_owned();
    while let Some(last) = text.pop() {
        if let Some(next) = (last..=char::MAX).nth(1) {
            text.push(next);
            return Some(text);
        }
    }
    None
}

fn prefix_range<'a, V: Clone>(
    map: &'a OrdMap<Arc<str>, V>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a Arc<str>, &'a V)> {
    map.range::<_, str>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |(key, _)| key.starts_with(prefix))
}
