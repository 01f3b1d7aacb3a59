//! The objects that a request changes or exports. Its audit entry lists them. The proof that a request may change an
//! object adds it; objects that change without a proof of their own are added by name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use conclave_store::{ListQuery, ObjectId, Resource};
use parking_lot::Mutex;

use crate::{Result, Session};

/// The IDs of objects by their kind, such as `deployments`. Clones share the list.
#[derive(Clone, Default)]
pub struct AffectedObjects(Arc<Mutex<BTreeMap<&'static str, BTreeSet<String>>>>);

impl AffectedObjects {
    pub(crate) fn add(&self, id: &impl ObjectId) {
        let kind = id.resource().kind();
        self.0.lock().entry(kind).or_default().insert(id.to_string());
    }

    pub(crate) fn add_all(&self, resource: Resource, ids: impl IntoIterator<Item = impl ToString>) {
        let ids = ids.into_iter().map(|id| id.to_string());
        self.0.lock().entry(resource.kind()).or_default().extend(ids);
    }

    /// Names the user whose request the caller approves or rejects.
    pub(crate) fn add_requester(&self, user: &str) {
        self.0.lock().entry("requested_by").or_default().insert(user.to_owned());
    }

    #[must_use]
    pub fn by_kind(&self) -> BTreeMap<&'static str, BTreeSet<String>> {
        self.0.lock().clone()
    }
}

impl Session {
    /// Returns the IDs of the objects that match a query.
    pub(crate) async fn matching_ids(&self, resource: Resource, mut query: ListQuery) -> Result<Vec<String>> {
        #[derive(serde::Deserialize)]
        struct Identified {
            id: String,
        }
        query.fields = Some(vec!["id".to_owned()]);
        let page = self.store.list::<Identified>(resource, &query).await?;
        Ok(page.items.into_iter().map(|object| object.id).collect())
    }
}
