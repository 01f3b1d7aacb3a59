//! Lets a job cache facts about agents and policies, and read only those of the deployments that have changed.
//!
//! Triggers record the changes, so those of version 0.4 and of a snapshot restore are included.

use std::collections::BTreeMap;

use crate::{Store, StoreError};

/// The database snapshot whose changes a cache contains.
#[derive(Debug, Default)]
struct Cursor {
    snapshot: Option<String>,
    server: String,
}

/// The deployments that a [`HostCache`] must read again.
#[derive(Debug)]
pub struct HostChanges {
    /// The row IDs, including those of deleted deployments. The caller may add others.
    pub deployments: Vec<i64>,
    /// The time on the database's clock.
    pub unix_time: f64,
    /// Whether the changes are unknown, so that the list has all deployments with agents or policies.
    is_reload: bool,
    cursor: Cursor,
}

/// Items about the agents or policies of deployments.
#[derive(Debug)]
pub struct HostCache<T> {
    cursor: Cursor,
    items: BTreeMap<i64, Vec<T>>,
}

impl<T> Default for HostCache<T> {
    fn default() -> Self {
        Self {
            cursor: Cursor::default(),
            items: BTreeMap::new(),
        }
    }
}

impl<T> HostCache<T> {
    /// Returns the changes since those that were last applied.
    pub async fn changes(&self, store: &Store) -> Result<HostChanges, StoreError> {
        read_changes(store, &self.cursor, false).await
    }

    /// Works like [`Self::changes`], but also counts each heartbeat and ping as a change.
    pub async fn changes_with_contacts(&self, store: &Store) -> Result<HostChanges, StoreError> {
        read_changes(store, &self.cursor, true).await
    }

    /// Replaces the items of the changed deployments. The new ones must have been read after `changes`.
    pub fn apply(&mut self, changes: HostChanges, items: impl IntoIterator<Item = (i64, T)>) {
        if changes.is_reload {
            self.items.clear();
        }
        for deployment in &changes.deployments {
            self.items.remove(deployment);
        }
        for (deployment, item) in items {
            self.items.entry(deployment).or_default().push(item);
        }
        self.cursor = changes.cursor;
    }

    /// Returns the items in the order of their deployments' row IDs.
    pub fn items(&self) -> impl Iterator<Item = &T> {
        self.items.values().flatten()
    }
}

async fn read_changes(store: &Store, cursor: &Cursor, includes_contacts: bool) -> Result<HostChanges, StoreError> {
    let client = store.client().await?;
    let sql = include_str!("host_changes.sql");
    let row = client
        .read_one(sql, &[&cursor.snapshot, &cursor.server, &includes_contacts])
        .await?;
    Ok(from_row! { row => HostChanges,
        deployments, unix_time, is_reload, cursor: from_row! { row => Cursor, snapshot, server }
    })
}

impl Store {
    /// Updates a cache, and returns the changed deployments. `sql` selects the items of the deployment
    /// `changed.row_id`.
    pub(crate) async fn refresh_host_cache<T>(
        &self,
        cache: &mut HostCache<T>,
        sql: &str,
        decode: fn(&tokio_postgres::Row) -> Result<T, StoreError>,
    ) -> Result<Vec<i64>, StoreError> {
        let changes = cache.changes(self).await?;
        let deployments = changes.deployments.clone();
        let mut items = Vec::new();
        if !deployments.is_empty() {
            let sql = format!(
                "SELECT item.*, changed.row_id AS changed_row_id
                FROM unnest($1::bigint[]) changed (row_id), LATERAL ({sql} OFFSET 0) item"
            );
            let rows = self.client().await?.read(&sql, &[&deployments]).await?;
            for row in rows {
                items.push((row.get("changed_row_id"), decode(&row)?));
            }
        }
        cache.apply(changes, items);
        Ok(deployments)
    }
}
