//! The objects for which a request has obtained the proof that it may change them. Its audit entry lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use conclave_store::ObjectId;
use parking_lot::Mutex;

/// The IDs of objects by their kind, such as `deployments`. Clones share the list.
#[derive(Clone, Default)]
pub struct AffectedObjects(Arc<Mutex<BTreeMap<&'static str, BTreeSet<String>>>>);

impl AffectedObjects {
    pub(crate) fn add(&self, id: &impl ObjectId) {
        let kind = id.resource().kind();
        self.0.lock().entry(kind).or_default().insert(id.to_string());
    }

    #[must_use]
    pub fn by_kind(&self) -> BTreeMap<&'static str, BTreeSet<String>> {
        self.0.lock().clone()
    }
}
