//! Filters, sorts and counts deployments by their stored health, without reading the deployments outside the page.

use std::collections::{BTreeMap, BTreeSet};

use conclave_model::{DeploymentSummary, HealthFilters, HealthStatus};
use tokio_postgres::Row;

use super::{Conditions, ListQuery, Resource, conditions};
use crate::{Store, StoreError};

/// The fields that `health.summary_counts` has totals for, beside labels.
const COUNTED_FIELDS: [&str; 2] = ["blueprint_id", "site_name"];
/// A query that needs no total stops counting after this many matches.
const MAX_COUNTED: i64 = 200;

/// The result of [`Store::health_page`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthPage {
    /// The row IDs of the page's deployments, in order.
    pub row_ids: Vec<i64>,
    /// The number of deployments with each status, before the filter `status` applies. It is empty if the query needs
    /// no total, and counting would read many deployments.
    pub counts: BTreeMap<HealthStatus, usize>,
    /// Without counts, this is one more than the page's end if further deployments follow.
    pub total: i64,
}

/// Returns the stored number of a status, which is its position in [`HealthStatus::ALL`].
pub(crate) fn urgency(status: HealthStatus) -> i16 {
    status as i16
}

/// Returns the arguments of `health.facet` for all filters that select a deployment.
pub(crate) fn filters_of(deployment: &DeploymentSummary) -> Vec<String> {
    let mut filters = vec![String::new(), format!("blueprint_id={}", deployment.blueprint_id)];
    filters.extend(deployment.site_name.iter().map(|site| format!("site_name={site}")));
    for label in &deployment.labels {
        filters.push(label_filter(&label.key));
        filters.push(label_filter(&format!("{}={}", label.key, label.value)));
    }
    filters
}

/// Converts `KEY` or `KEY=VALUE`. The case of the key does not matter.
fn label_filter(label: &str) -> String {
    let (key, value) = label.split_at(label.find('=').unwrap_or(label.len()));
    format!("label={}{value}", key.to_ascii_lowercase())
}

/// Returns SQL that presents a table like the view of deployments, so that the same access conditions apply to it.
fn as_deployments(table: &str) -> String {
    format!(
        "(SELECT t.*, (SELECT u.username FROM users u WHERE u.id = t.owner_id) AS created_by FROM {table} t)
        api_deployments"
    )
}

fn order_by(query: &ListQuery) -> Result<String, StoreError> {
    let (field, is_reversed) = match query.sort.first() {
        Some((field, is_reversed)) => (field.as_str(), *is_reversed),
        None => ("status", false),
    };
    let column = match field {
        "display_name" => "name_key",
        "status" => "shown_urgency",
        "instances" => "instances_key",
        "execution" => "execution_key",
        "blueprint_id" => "blueprint_key",
        "site_name" => "site_key",
        _ => {
            let fields = "status, display_name, instances, execution, blueprint_id and site_name";
            return Err(StoreError::BadQuery(format!("_sort: one of {fields} is expected")));
        }
    };
    let direction = if is_reversed { "DESC" } else { "ASC" };
    Ok(format!(
        "ORDER BY {column} {direction}, name_key {direction}, deployment_row_id {direction}"
    ))
}

/// The filters of a request, divided by the table that can evaluate them.
struct Selection<'a> {
    /// The scope, and the conditions that are not in `facets`.
    query: ListQuery,
    facets: Vec<String>,
    /// Whether `query` has conditions on columns that only the deployments themselves have.
    needs_deployments: bool,
    /// The deployments whose status for this viewer differs from the stored one.
    overrides: &'a [(i64, HealthStatus)],
}

impl<'a> Selection<'a> {
    fn new(query: &ListQuery, filters: &HealthFilters, overrides: &'a [(i64, HealthStatus)]) -> Self {
        let mut facets: Vec<String> = filters.label.iter().map(|label| label_filter(label)).collect();
        let mut query = query.clone();
        for (field, values) in std::mem::take(&mut query.equal) {
            match values.as_slice() {
                [value] if COUNTED_FIELDS.contains(&field.as_str()) => facets.push(format!("{field}={value}")),
                _ => query.equal.push((field, values)),
            }
        }
        let has_other_fields = query.equal.iter().any(|(field, _)| field != "tenant_name");
        Self {
            needs_deployments: has_other_fields || !super::totals::has_only_equality_filters(&query),
            query,
            facets,
            overrides,
        }
    }

    /// Returns a query for the selected summaries, with the additional column `shown_urgency`.
    fn summaries(&self) -> Result<(String, Conditions), StoreError> {
        let mut conditions = conditions(Resource::DEPLOYMENTS, &self.query)?;
        if self.needs_deployments {
            let filter = conditions.where_clause();
            conditions.clauses = vec![format!(
                "(tenant_name, id) IN (SELECT tenant_name, id FROM api_deployments{filter})"
            )];
        }
        for facet in &self.facets {
            conditions.add(|n| format!("facets @> ARRAY[health.facet(${n})]"), facet.clone());
        }
        let mut shown = "urgency".to_owned();
        if !self.overrides.is_empty() {
            let rows = conditions.bind(Vec::from_iter(self.overrides.iter().map(|(row_id, _)| *row_id)));
            let values = conditions.bind(Vec::from_iter(
                self.overrides.iter().map(|(_, status)| urgency(*status)),
            ));
            let position = format!("array_position(${rows}::bigint[], deployment_row_id)");
            shown = format!("coalesce((${values}::smallint[])[{position}], urgency)");
        }
        let source = as_deployments("health.summaries");
        let sql = format!(
            "SELECT *, {shown} AS shown_urgency FROM {source}{}",
            conditions.where_clause()
        );
        Ok((sql, conditions))
    }

    fn has_stored_counts(&self) -> bool {
        !self.needs_deployments && self.facets.len() <= 1 && self.overrides.is_empty()
    }

    /// Returns whether [`Self::counts`] reads at most one more match than [`MAX_COUNTED`].
    fn limits_counts(&self) -> bool {
        !self.query.is_counted && (self.needs_deployments || self.facets.len() > 1)
    }

    /// Returns a query for the number of selected deployments by audience and urgency.
    fn counts(&self) -> Result<(String, Conditions), StoreError> {
        if !self.has_stored_counts() {
            let (mut summaries, conditions) = self.summaries()?;
            if self.limits_counts() {
                summaries += &format!(" LIMIT {}", MAX_COUNTED + 1);
            }
            let sql = format!("SELECT audience, shown_urgency, count(*) FROM ({summaries}) s GROUP BY 1, 2");
            return Ok((sql, conditions));
        }
        let mut conditions = conditions(Resource::DEPLOYMENTS, &self.query)?;
        let facet = self.facets.first().cloned().unwrap_or_default();
        conditions.add(|n| format!("facet = health.facet(${n})"), facet);
        let sql = format!(
            "SELECT CASE visibility WHEN 'global' THEN '' ELSE tenant_name END, urgency, sum(count)::bigint
            FROM {}{} GROUP BY 1, 2",
            as_deployments("health.summary_counts"),
            conditions.where_clause()
        );
        Ok((sql, conditions))
    }

    /// Returns a query for the row IDs of the page. The summaries of each audience are in order in an index. Without
    /// `audiences`, the query sorts all matches.
    fn page(
        &self,
        statuses: &[HealthStatus],
        audiences: Option<BTreeSet<String>>,
    ) -> Result<(String, Conditions), StoreError> {
        let order = order_by(&self.query)?;
        let (summaries, mut conditions) = self.summaries()?;
        let urgencies: Vec<String> = statuses.iter().map(|status| urgency(*status).to_string()).collect();
        let has_status = match statuses {
            [] => "true".to_owned(),
            _ => format!("shown_urgency IN ({})", urgencies.join(", ")),
        };
        let offset = self.query.offset;
        let size = self.query.size.unwrap_or(i64::MAX - offset);
        let mut matches = format!("SELECT * FROM ({summaries}) s WHERE {has_status}");
        if let Some(audiences) = audiences {
            let audiences = conditions.bind(Vec::from_iter(audiences));
            let end = offset.saturating_add(size);
            matches = format!(
                "SELECT best.* FROM unnest(${audiences}::text[]) a (name),
                LATERAL ({matches} AND audience = a.name {order} LIMIT {end}) best"
            );
        }
        let sql = format!("SELECT deployment_row_id FROM ({matches}) matches {order} LIMIT {size} OFFSET {offset}");
        Ok((sql, conditions))
    }
}

impl Store {
    /// Returns the row IDs of the selected deployments whose status may be another one for this viewer.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn health_depending_on_viewer(
        &self,
        query: &ListQuery,
        filters: &HealthFilters,
    ) -> Result<Vec<i64>, StoreError> {
        let (summaries, conditions) = Selection::new(query, filters, &[]).summaries()?;
        let sql = format!("SELECT deployment_row_id FROM ({summaries}) s WHERE depends_on_viewer");
        let rows = self.read_summaries((sql, conditions)).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Selects a page of deployments by their last assessment. `overrides` replaces the status of some row IDs.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn health_page(
        &self,
        query: &ListQuery,
        filters: &HealthFilters,
        overrides: &[(i64, HealthStatus)],
    ) -> Result<HealthPage, StoreError> {
        let selection = Selection::new(query, filters, overrides);
        let mut counts: BTreeMap<HealthStatus, usize> = BTreeMap::new();
        let mut audiences = BTreeSet::new();
        let mut total = 0;
        for row in self.read_summaries(selection.counts()?).await? {
            let status = HealthStatus::ALL.get(row.get::<_, i16>(1) as usize);
            let status = status.ok_or_else(|| StoreError::Internal("a deployment has an unknown health".into()))?;
            *counts.entry(*status).or_default() += row.get::<_, i64>(2) as usize;
            if filters.status.is_empty() || filters.status.contains(status) {
                audiences.insert(row.get(0));
                total += row.get::<_, i64>(2);
            }
        }
        if selection.limits_counts() && counts.values().sum::<usize>() > MAX_COUNTED as usize {
            return self.uncounted_health_page(selection, &filters.status).await;
        }
        let audiences = (!selection.needs_deployments).then_some(audiences);
        let rows = self.read_summaries(selection.page(&filters.status, audiences)?).await?;
        let row_ids = rows.iter().map(|row| row.get(0)).collect();
        Ok(HealthPage { row_ids, counts, total })
    }

    /// Selects a page of a selection with many matches, of which it reads only the first ones.
    async fn uncounted_health_page(
        &self,
        mut selection: Selection<'_>,
        statuses: &[HealthStatus],
    ) -> Result<HealthPage, StoreError> {
        let unfiltered = ListQuery::all(selection.query.scope.clone());
        let whole_scope = Selection::new(&unfiltered, &HealthFilters::default(), &[]);
        let counts = self.read_summaries(whole_scope.counts()?).await?;
        let audiences = counts.iter().map(|row| row.get(0)).collect();
        let size = selection.query.size;
        selection.query.size = size.map(|size| size.saturating_add(1));
        let rows = self.read_summaries(selection.page(statuses, Some(audiences))?).await?;
        let on_page = rows.iter().take(size.map_or(usize::MAX, |size| size as usize));
        Ok(HealthPage {
            row_ids: on_page.map(|row| row.get(0)).collect(),
            counts: BTreeMap::new(),
            total: selection.query.offset.saturating_add(rows.len() as i64),
        })
    }

    /// Plans the statement for its values, because a filter can select one deployment or all of them.
    async fn read_summaries(&self, (sql, conditions): (String, Conditions)) -> Result<Vec<Row>, StoreError> {
        let client = self.client().await?;
        client.read_uncached(&sql, &conditions.parameters()).await
    }
}
