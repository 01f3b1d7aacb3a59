//! How long lists are. Events count themselves as they come and go; other lists are counted, long ones now and then.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::{Conditions, ListQuery, Resource, bad_value, conditions};
use crate::StoreError;
use crate::connection::Connection;

/// A total is exact unless so many objects come after the page: who goes through a list page by page finds its true end.
const MANY: i64 = 2000;
/// A total is kept so many times as long as its counting took, within these bounds.
const KEPT_TIMES: u32 = 50;
const KEPT_MIN: Duration = Duration::from_secs(1);
const KEPT_MAX: Duration = Duration::from_secs(10);
/// Requests can make any number of lists.
const LISTS_MAX: usize = 256;
/// What `api_event_counts` tells events apart by.
const KEPT_BY: [&str; 6] = [
    "type",
    "execution_id",
    "execution_group_id",
    "deployment_id",
    "blueprint_id",
    "workflow_id",
];

/// Copies of what the database has counted, by statement and parameters, with the viewer among them. Time alone invalidates them.
#[derive(Default)]
pub(crate) struct Totals(Mutex<HashMap<String, Counted>>);

struct Counted {
    total: i64,
    at: Instant,
    kept_for: Duration,
    /// Whether somebody is counting anew.
    is_renewed: bool,
}

/// Whether the list's total is known without reading its rows.
pub(super) fn is_kept(resource: Resource, query: &ListQuery) -> bool {
    resource == Resource::EVENTS
        && query.equal.iter().all(|(field, _)| KEPT_BY.contains(&field.as_str()))
        && query.like.is_empty()
        && query.range.is_empty()
        && query.rules.is_empty()
        && query.search.is_none()
}

/// The statement that gives the exact total, and its parameters.
pub(super) fn statement(resource: Resource, query: &ListQuery) -> Result<(String, Conditions), StoreError> {
    let conditions = conditions(resource, query)?;
    let counted = if is_kept(resource, query) {
        "coalesce(sum(count), 0)::bigint FROM api_event_counts AS"
    } else {
        "count(*) FROM"
    };
    Ok((
        format!("SELECT {counted} {}{}", resource.view(), conditions.text()),
        conditions,
    ))
}

impl Totals {
    /// The total of a list, on whose page so many were `found`.
    pub(super) async fn of(
        &self,
        client: &Connection,
        resource: Resource,
        query: &ListQuery,
        found: i64,
    ) -> Result<i64, StoreError> {
        let (sql, conditions) = statement(resource, query)?;
        let key = format!("{sql}{:?}", conditions.values);
        let is_far_from_end = |total: &i64| found > 0 && total - query.offset - found >= MANY;
        if let Some(total) = self.recall(&key).filter(is_far_from_end) {
            return Ok(total);
        }
        let at = Instant::now();
        let row = client.query_one(&sql, &conditions.parameters()).await;
        let total = row.map_err(bad_value)?.get(0);
        let mut known = self.lock();
        known.retain(|other, counted| *other != key && counted.at.elapsed() < counted.kept_for);
        if total >= MANY && known.len() < LISTS_MAX {
            known.insert(
                key,
                Counted {
                    total,
                    at,
                    kept_for: (at.elapsed() * KEPT_TIMES).clamp(KEPT_MIN, KEPT_MAX),
                    is_renewed: false,
                },
            );
        }
        Ok(total)
    }

    /// Towards the end of its time one caller is told nothing, and counts for all.
    fn recall(&self, key: &str) -> Option<i64> {
        let mut known = self.lock();
        let counted = known
            .get_mut(key)
            .filter(|counted| counted.at.elapsed() < counted.kept_for)?;
        let renews = counted.at.elapsed() > counted.kept_for * 2 / 3 && !counted.is_renewed;
        counted.is_renewed |= renews;
        (!renews).then_some(counted.total)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Counted>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
