//! Finds the newest executions of one deployment without sorting its whole history.

use super::{Conditions, ListQuery, Resource};
use crate::TenantScope;

/// Returns a replacement for the view that has only the candidates for the first page, if the query has that form.
///
/// An index has a deployment's executions in order. PostgreSQL uses that order only for one row ID and one sort key,
/// because it expects a deployment to have few executions.
pub(super) fn newest_executions(resource: Resource, query: &ListQuery, conditions: &mut Conditions) -> Option<String> {
    let [(column, true)] = query.sort.as_slice() else {
        return None;
    };
    let is_indexed = resource == Resource::EXECUTIONS && ["created_at", "ended_at"].contains(&column.as_str());
    let has_one_tenant = matches!(&query.scope, TenantScope::VisibleTo { tenants, .. } if tenants.len() == 1);
    if !is_indexed || !has_one_tenant || query.offset > 0 {
        return None;
    }
    let (_, ids) = query.equal.iter().find(|(field, _)| field == "deployment_id")?;
    let [id] = ids.as_slice() else { return None };
    let size = query.size?;
    let tenants = conditions.tenants?;
    let id = conditions.bind(id.clone());
    let filter = conditions.where_clause();
    Some(format!(
        "(SELECT * FROM api_executions{filter} AND deployment_row_id = (
                SELECT row_id FROM deployments WHERE id = ${id} ORDER BY tenant_name <> ALL(${tenants}) LIMIT 1)
            ORDER BY {column} DESC FETCH FIRST {size} ROWS WITH TIES) api_executions"
    ))
}
