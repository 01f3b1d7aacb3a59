//! The subscribers of each topic.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use conclave_cluster_state::consul::ConsulState;
use imbl::ordmap::DiffItem;
use tokio::sync::watch;

use super::Topic;

/// The index of a topic since its last change. The first waiter that needs it computes it for the others.
pub(super) type SharedIndex = Arc<OnceLock<u64>>;

struct TopicChannel {
    sender: watch::Sender<SharedIndex>,
    waiters: usize,
}

/// The notification channels of all topics that have waiters.
#[derive(Default)]
pub(super) struct Topics {
    keys: HashMap<String, TopicChannel>,
    prefixes: HashMap<String, TopicChannel>,
    /// The number of watched prefixes of each length. Only prefixes of these lengths are looked up for a changed key.
    lengths: BTreeMap<usize, usize>,
    others: HashMap<Topic, TopicChannel>,
    waiters: usize,
}

fn subscribe<K: std::hash::Hash + Eq>(
    channels: &mut HashMap<K, TopicChannel>,
    key: K,
) -> (watch::Receiver<SharedIndex>, bool) {
    let mut is_new = false;
    let channel = channels.entry(key).or_insert_with(|| {
        is_new = true;
        TopicChannel {
            sender: watch::Sender::default(),
            waiters: 0,
        }
    });
    channel.waiters += 1;
    (channel.sender.subscribe(), is_new)
}

/// Removes one waiter. Returns whether it was the last one, in which case the channel is removed too.
fn unsubscribe<K, Q>(channels: &mut HashMap<K, TopicChannel>, key: &Q) -> bool
where
    K: std::hash::Hash + Eq + std::borrow::Borrow<Q>,
    Q: std::hash::Hash + Eq + ?Sized,
{
    let Some(channel) = channels.get_mut(key) else {
        return false;
    };
    channel.waiters -= 1;
    let empty = channel.waiters == 0;
    if empty {
        channels.remove(key);
    }
    empty
}

fn notify(channel: Option<&TopicChannel>) {
    if let Some(channel) = channel {
        channel.sender.send_replace(SharedIndex::default());
    }
}

impl Topics {
    pub(super) fn waiters(&self) -> usize {
        self.waiters
    }

    pub(super) fn subscribe(&mut self, topic: &Topic) -> watch::Receiver<SharedIndex> {
        self.waiters += 1;
        match topic {
            Topic::Key(key) => subscribe(&mut self.keys, key.clone()).0,
            Topic::Prefix(prefix) => {
                let (receiver, is_new) = subscribe(&mut self.prefixes, prefix.clone());
                if is_new {
                    *self.lengths.entry(prefix.len()).or_default() += 1;
                }
                receiver
            }
            other => subscribe(&mut self.others, other.clone()).0,
        }
    }

    pub(super) fn unsubscribe(&mut self, topic: &Topic) {
        self.waiters -= 1;
        match topic {
            Topic::Key(key) => {
                unsubscribe(&mut self.keys, key.as_str());
            }
            Topic::Prefix(prefix) => {
                if unsubscribe(&mut self.prefixes, prefix.as_str())
                    && let Some(channels) = self.lengths.get_mut(&prefix.len())
                {
                    *channels -= 1;
                    if *channels == 0 {
                        self.lengths.remove(&prefix.len());
                    }
                }
            }
            other => {
                unsubscribe(&mut self.others, other);
            }
        }
    }

    /// Notifies the topics that differ between `old` and `new`. The maps are persistent, so the comparison skips shared
    /// data.
    pub(super) fn wake(&self, old: &ConsulState, new: &ConsulState) {
        for change in old.kv().entries().diff(new.kv().entries()) {
            let key: &Arc<str> = changed_key(&change);
            self.wake_key(key);
        }
        let before = old.sessions();
        let after = new.sessions();
        for change in before.entries().diff(after.entries()) {
            self.wake_other(&Topic::Session(*changed_key(&change)));
        }
        if before.index() != after.index() {
            self.wake_other(&Topic::Sessions);
        }
        let before = old.services();
        let after = new.services();
        for change in before.by_name().diff(after.by_name()) {
            self.wake_other(&Topic::service(changed_key(&change).as_ref()));
        }
        for change in before.nodes().diff(after.nodes()) {
            self.wake_other(&Topic::Node(changed_key(&change).to_string()));
        }
        let tables = [
            (Topic::Nodes, before.nodes_index() != after.nodes_index()),
            (Topic::Services, before.services_index() != after.services_index()),
            (Topic::Checks, before.checks_index() != after.checks_index()),
        ];
        for (topic, _) in tables.iter().filter(|(_, changed)| *changed) {
            self.wake_other(topic);
        }
    }

    fn wake_key(&self, key: &str) {
        notify(self.keys.get(key));
        for length in self.lengths.range(..=key.len()).map(|(length, _)| *length) {
            notify(key.get(..length).and_then(|prefix| self.prefixes.get(prefix)));
        }
    }

    fn wake_other(&self, topic: &Topic) {
        notify(self.others.get(topic));
    }
}

fn changed_key<'a, K, V>(change: &DiffItem<'a, 'a, K, V>) -> &'a K {
    match change {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key,
    }
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::consul::{ConsulCommand, KvOp, KvWrite};

    use super::*;
    use crate::watch::WatchHub;

    fn set(state: &ConsulState, index: u64, key: &str) -> ConsulState {
        let mut changed = state.clone();
        let write = KvWrite {
            key: Arc::from(key),
            value: index.to_string().into_bytes().into(),
            flags: 0,
        };
        changed
            .apply(index, ConsulCommand::Kv(KvOp::Set(write)))
            .expect("a plain write is never rejected");
        changed
    }

    #[test]
    fn write_wakes_watchers_of_its_key_and_prefixes() {
        let hub = WatchHub::default();
        let topics = [
            Topic::Key("a/b".into()),
            Topic::Key("a".into()),
            Topic::Prefix(String::new()),
            Topic::Prefix("a/".into()),
            Topic::Prefix("a/b".into()),
            Topic::Prefix("a/bc".into()),
            Topic::Prefix("ü".into()),
            Topic::Sessions,
        ];
        let mut waiters: Vec<_> = topics.iter().map(|topic| hub.subscribe(topic.clone())).collect();
        let mut state = ConsulState::default();
        for index in 1..200 {
            state = set(&state, index, &format!("z{index}"));
        }
        let changed = set(&state, 200, "a/b");
        hub.wake(&state, &changed);
        let woken: Vec<_> = waiters
            .iter_mut()
            .map(|waiter| waiter.woken.has_changed().unwrap_or(false))
            .collect();
        assert_eq!(woken, [true, false, true, true, true, false, false, false]);
        drop(waiters);
        assert_eq!(hub.waiters(), 0);
        let topics = hub.lock();
        assert!(topics.keys.is_empty() && topics.prefixes.is_empty() && topics.others.is_empty());
        assert!(topics.lengths.is_empty());
    }
}
