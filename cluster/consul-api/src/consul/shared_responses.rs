//! Lets concurrent requests for the same large query share one response.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::response::ApiResponse;

/// The last response to a query, with the index of the whole state from which it was computed. The request that holds
/// the lock computes the next one, which is then recent enough for all requests that are waiting.
pub(super) type ResponseSlot = tokio::sync::Mutex<Option<(u64, ApiResponse)>>;

/// The slots of the queries in progress. A response is freed with the last request that waits for it.
#[derive(Default)]
pub(crate) struct SharedResponses {
    slots: Mutex<HashMap<String, Weak<ResponseSlot>>>,
}

impl SharedResponses {
    pub(super) fn slot(&self, query: String) -> Arc<ResponseSlot> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.get(&query).and_then(Weak::upgrade) {
            return slot;
        }
        slots.retain(|_, slot| slot.strong_count() > 0);
        let slot = Arc::default();
        slots.insert(query, Arc::downgrade(&slot));
        slot
    }
}
