//! Totals for lists. The database maintains the counts of events and executions as they are inserted and deleted. Other
//! lists are counted with a query, and large totals are cached.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{Conditions, ListQuery, Resource, conditions};
use crate::connection::Connection;
use crate::users::access::hidden_rows_sql;
use crate::{StoreError, TenantScope};

/// A cached total is only used if at least this many objects follow the page, so that a client that pages through a
/// list finds its true end.
const CACHE_THRESHOLD: i64 = 2000;
/// The TTL of a cached total is the duration of its count query times this factor, clamped to `MIN_TTL` and `MAX_TTL`.
const TTL_FACTOR: u32 = 50;
const MIN_TTL: Duration = Duration::from_secs(1);
const MAX_TTL: Duration = Duration::from_secs(10);
/// Maximum number of cached totals. Requests can generate any number of distinct lists.
const MAX_CACHE_ENTRIES: usize = 256;
/// The fields by which `api_event_counts` groups events.
const EVENT_COUNT_FIELDS: [&str; 6] = [
    "type",
    "execution_id",
    "execution_group_id",
    "deployment_id",
    "blueprint_id",
    "workflow_id",
];

/// Cache of list totals, keyed by the statement and its parameters, which include the user. Entries are only
/// invalidated by their TTL.
#[derive(Default)]
pub(crate) struct TotalsCache(Mutex<HashMap<String, CachedTotal>>);

struct CachedTotal {
    total: i64,
    at: Instant,
    ttl: Duration,
    /// Whether a caller is already refreshing this entry.
    is_refreshing: bool,
}

/// Returns whether the list's total is available from `api_event_counts`, without reading its rows.
pub(super) fn is_precounted(resource: Resource, query: &ListQuery) -> bool {
    resource == Resource::EVENTS
        && query
            .equal
            .iter()
            .all(|(field, _)| EVENT_COUNT_FIELDS.contains(&field.as_str()))
        && has_only_equality_filters(query)
}

pub(super) fn has_only_equality_filters(query: &ListQuery) -> bool {
    let has_search = query.search.is_some() || query.search_name.is_some();
    query.like.is_empty() && query.range.is_empty() && query.rules.is_empty() && !has_search
}

/// Returns the statement that reads the total of a list of executions from `health.execution_counts`, if that table has
/// all the fields that the list is filtered by.
fn execution_count_statement(resource: Resource, query: &ListQuery) -> Option<(String, Conditions)> {
    if resource != Resource::EXECUTIONS || !has_only_equality_filters(query) {
        return None;
    }
    let mut conditions = Conditions::default();
    for (field, values) in &query.equal {
        let clause: fn(usize) -> String = match field.as_str() {
            "is_system_workflow" => |n| format!("is_system_workflow::text = ANY(${n})"),
            "deployment_id" => {
                |n| format!("deployment_row_id IN (SELECT row_id FROM deployments WHERE id = ANY(${n}))")
            }
            _ => return None,
        };
        conditions.add(clause, values.clone());
    }
    if let TenantScope::VisibleTo { tenants, user } = &query.scope {
        conditions.add(|n| format!("tenant_name = ANY(${n})"), tenants.clone());
        let is_visible = |n| {
            let deployments = hidden_rows_sql("deployments", &format!("${n}"));
            let blueprints = hidden_rows_sql("blueprints", &format!("${n}"));
            format!(
                "deployment_row_id NOT IN (SELECT h.row_id FROM {deployments} h)
                AND (tenant_name, blueprint_id) NOT IN (SELECT h.tenant_name, h.id FROM {blueprints} h)"
            )
        };
        conditions.add(is_visible, user.clone());
    }
    let filter = conditions.where_clause();
    let sql = format!("SELECT coalesce(sum(count), 0)::bigint FROM health.execution_counts{filter}");
    Some((sql, conditions))
}

/// Returns the statement that computes the exact total, and its parameters.
pub(super) fn count_statement(resource: Resource, query: &ListQuery) -> Result<(String, Conditions), StoreError> {
    if let Some(statement) = execution_count_statement(resource, query) {
        return Ok(statement);
    }
    let conditions = conditions(resource, query)?;
    let counted = if is_precounted(resource, query) {
        "coalesce(sum(count), 0)::bigint FROM api_event_counts AS"
    } else {
        "count(*) FROM"
    };
    Ok((
        format!("SELECT {counted} {}{}", resource.view(), conditions.where_clause()),
        conditions,
    ))
}

impl TotalsCache {
    /// Returns the total of a list whose current page has `found` items.
    pub(super) async fn get_or_count(
        &self,
        client: &Connection,
        resource: Resource,
        query: &ListQuery,
        found: i64,
    ) -> Result<i64, StoreError> {
        let (sql, conditions) = count_statement(resource, query)?;
        let key = format!("{sql}{:?}", conditions.values);
        let is_far_from_end = |total: &i64| found > 0 && total - query.offset - found >= CACHE_THRESHOLD;
        if let Some(total) = self.get_cached(&key).filter(is_far_from_end) {
            return Ok(total);
        }
        let at = Instant::now();
        let total = conditions.query_one(client, &sql).await?.get(0);
        let mut cache = self.lock();
        cache.retain(|other, counted| *other != key && counted.at.elapsed() < counted.ttl);
        if total >= CACHE_THRESHOLD && cache.len() < MAX_CACHE_ENTRIES {
            cache.insert(
                key,
                CachedTotal {
                    total,
                    at,
                    ttl: (at.elapsed() * TTL_FACTOR).clamp(MIN_TTL, MAX_TTL),
                    is_refreshing: false,
                },
            );
        }
        Ok(total)
    }

    /// Returns a cached total. In the last third of the TTL, one caller gets `None` and refreshes the entry for all
    /// others.
    fn get_cached(&self, key: &str) -> Option<i64> {
        let mut cache = self.lock();
        let counted = cache
            .get_mut(key)
            .filter(|counted| counted.at.elapsed() < counted.ttl)?;
        let should_refresh = counted.at.elapsed() > counted.ttl * 2 / 3 && !counted.is_refreshing;
        counted.is_refreshing |= should_refresh;
        (!should_refresh).then_some(counted.total)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, CachedTotal>> {
        self.0.lock()
    }
}
