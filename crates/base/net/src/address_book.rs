//! The current addresses of the nodes that have moved since they joined.
//!
//! Connections to peers consult this address book. It is stored outside Raft's data, because nodes that have all moved
//! must find each other before they can commit anything.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};

use crate::NetError;

const FILE: &str = "addresses.json";

/// A node's address after a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedAddress {
    pub address: String,
    /// Increases with each move of the node.
    pub revision: u64,
}

/// The moved nodes by ID. Clones share their contents.
#[derive(Debug, Clone, Default)]
pub struct AddressBook(Arc<ArcSwap<BTreeMap<u64, MovedAddress>>>);

impl AddressBook {
    pub(crate) fn load(dir: &Path) -> Result<Self, NetError> {
        let path = dir.join(FILE);
        match std::fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(entries) => Ok(Self(Arc::new(ArcSwap::from_pointee(entries)))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(source) => Err(NetError::File { path, source }),
        }
    }

    pub fn entries(&self) -> Arc<BTreeMap<u64, MovedAddress>> {
        self.0.load_full()
    }

    /// Returns the address of a node that was last known at `known`.
    pub fn current(&self, node_id: u64, known: &str) -> String {
        self.0
            .load()
            .get(&node_id)
            .map_or(known, |moved| &moved.address)
            .to_owned()
    }

    /// Stores new entries in the identity directory `dir`, and then uses them.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The previous entries then stay in use.
    pub fn replace(&self, dir: &Path, entries: BTreeMap<u64, MovedAddress>) -> Result<(), NetError> {
        crate::identity::write(dir, FILE, 0o644, serde_json::json!(entries).to_string().as_bytes())?;
        self.0.store(Arc::new(entries));
        Ok(())
    }
}
