//! Derives IDs from the content of messages that have none, so that redelivered messages can be deduplicated. It does
//! no I/O.
//!
//! External producers use millisecond timestamps, and two identical lines in the same millisecond must both be stored.
//! An ID therefore combines the content with the number of identical messages that came before it on the same
//! connection. After a reconnect, the broker redelivers unacknowledged messages and counting restarts at zero, so a
//! line that was already stored is not stored again.
//!
//! One rare case loses data: if only some of the identical lines in one millisecond were acknowledged, the redelivered
//! ones are mistaken for those that were stored. Only a duplicate of a stored line can be lost in this way.

use std::num::NonZeroUsize;

use lru::LruCache;
use sha2::{Digest, Sha256};
use uuid::Uuid;

/// The number of content hashes that are cached per connection. It is many times the number of messages delivered in a
/// millisecond.
const CACHE_CAPACITY: NonZeroUsize = NonZeroUsize::new(8192).unwrap();

#[derive(Debug)]
pub(crate) struct ContentIds {
    session: u64,
    seen: LruCache<[u8; 16], u32>,
}

impl ContentIds {
    pub(crate) fn new() -> Self {
        Self {
            session: 0,
            seen: LruCache::new(CACHE_CAPACITY),
        }
    }

    /// Returns the ID for the next message with this content on the connection `session`.
    pub(crate) fn next_id(&mut self, session: u64, content: &[u8]) -> Uuid {
        if session != self.session {
            self.session = session;
            self.seen.clear();
        }
        let hash = truncate_hash(Sha256::digest(content).as_slice());
        let count = self.seen.get_or_insert_mut(hash, || 0);
        let number = *count;
        *count += 1;
        let digest = Sha256::new()
            .chain_update(hash)
            .chain_update(number.to_be_bytes())
            .finalize();
        // UUID version 8 is reserved for custom schemes.
        uuid::Builder::from_custom_bytes(truncate_hash(digest.as_slice())).into_uuid()
    }
}

fn truncate_hash(hash: &[u8]) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hash[..16]);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identical_lines_get_distinct_ids_and_redeliveries_keep_them() {
        let mut ids = ContentIds::new();
        let first = [ids.next_id(1, b"a"), ids.next_id(1, b"a"), ids.next_id(1, b"b")];
        assert!(first[0] != first[1] && first[0] != first[2] && first[1] != first[2]);
        let redelivered = [ids.next_id(2, b"a"), ids.next_id(2, b"a"), ids.next_id(2, b"b")];
        assert_eq!(
            first, redelivered,
            "messages that are redelivered after a reconnect keep their IDs"
        );
        assert_eq!(first[0].get_version_num(), 8);
    }
}
