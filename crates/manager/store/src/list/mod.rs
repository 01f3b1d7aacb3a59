//! List queries for the REST API (docs/reference/rest-api.md#lists). One implementation serves all resources.

mod changes;
mod event_rates;
pub(crate) mod health;
pub(crate) mod health_page;
mod history;
mod nested;
mod removal;
mod resource;
mod rules;
mod summary;
#[cfg(test)]
mod tests;
mod totals;

use serde::de::DeserializeOwned;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::connection::Connection;
use crate::connection::reserved_rows::RowUse;
use crate::users::access::VisibilitySource;
use crate::{JsonText, Store, StoreError, TenantScope};

pub use changes::TrackedList;
pub use nested::NestedItem;

pub use resource::{Resource, View};
pub use rules::{FilterRule, LabelOperator, Operator};
pub(crate) use totals::TotalsCache;

/// Offset from which it pays off to get the total first, so that the page can be read from the end of the list.
const LARGE_OFFSET: i64 = 1000;

/// The parameters of a list request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListQuery {
    pub scope: TenantScope,
    /// Maximum number of items, or `None` for no limit.
    pub size: Option<i64>,
    /// Number of items to skip.
    pub offset: i64,
    /// Fields to sort by, each with whether the order is descending.
    pub sort: Vec<(String, bool)>,
    /// Equality filters: a field and its allowed values.
    pub equal: Vec<(String, Vec<String>)>,
    /// Pattern filters: a field and the `ILIKE` pattern that it must match.
    pub like: Vec<(String, String)>,
    /// Ranges of times or UUIDs: a field, an inclusive start and an exclusive end. An empty bound means unbounded.
    pub range: Vec<(String, String, String)>,
    /// Substring to search for in the ID.
    pub search: Option<String>,
    /// Substring to search for in the display name. If [`Self::search`] is also set, either match is enough.
    pub search_name: Option<String>,
    /// Additional filter rules that must all match.
    pub rules: Vec<FilterRule>,
    /// Whether to count the total. If false, the total of a full page is reported as one more than the page's end.
    pub is_counted: bool,
    /// The fields that the objects need, or `None` for all. They may have further ones.
    pub fields: Option<Vec<String>>,
}

impl ListQuery {
    /// Creates a query for all objects in the scope.
    pub fn all(scope: TenantScope) -> Self {
        Self {
            scope,
            size: None,
            offset: 0,
            sort: Vec::new(),
            equal: Vec::new(),
            like: Vec::new(),
            range: Vec::new(),
            search: None,
            search_name: None,
            rules: Vec::new(),
            is_counted: true,
            fields: None,
        }
    }

    /// Adds a filter for objects whose field has this value.
    #[must_use]
    pub fn with(mut self, field: &str, value: &str) -> Self {
        self.equal.push((field.to_owned(), vec![value.to_owned()]));
        self
    }

    /// Returns whether the best query plan is independent of the parameter values. All IDs are equally selective,
    /// whereas the level `error` is rarer than `info`.
    fn can_use_generic_plan(&self, resource: Resource) -> bool {
        let is_id = |field: &str| field == "id" || field.ends_with("_id") && field != "workflow_id";
        // The REST routes add these filters automatically, and no index covers them.
        let is_unindexed = |field: &str| matches!(field, "is_system_workflow" | "type");
        // Without an ID, the best plan depends on the offset, and on the tenant's share of the events.
        let needs_id = self.offset > 0 || resource == Resource::EVENTS;
        if needs_id && !self.equal.iter().any(|(field, _)| is_id(field)) {
            return false;
        }
        self.equal.iter().all(|(field, _)| is_id(field) || is_unindexed(field))
            && self.like.is_empty()
            && self.range.is_empty()
            && self.rules.is_empty()
            && self.search.is_none()
            && self.search_name.is_none()
    }
}

/// A page of a list.
#[derive(Debug, Clone, PartialEq)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Total number of matching objects. For a page that is thousands of items from the end, this may be a cached value
    /// that is a few seconds old.
    pub total: i64,
    /// Number of objects that the filter rules excluded, if there are rules.
    pub filtered: Option<i64>,
}

impl<T> Page<T> {
    /// Converts the items, and stops at the first error.
    pub fn try_map<U, E>(self, convert: impl FnMut(T) -> Result<U, E>) -> Result<Page<U>, E> {
        let items = self.items.into_iter().map(convert).collect::<Result<_, _>>()?;
        let total = self.total;
        let filtered = self.filtered;
        Ok(Page { items, total, filtered })
    }
}

impl Page<JsonText> {
    pub(crate) fn decode<T: DeserializeOwned>(self) -> Result<Page<T>, StoreError> {
        RowUse::Decoded.reserve(self.items.iter().map(|JsonText(text)| text.len()).sum())?;
        self.try_map(|item| item.decode())
    }
}

/// Builder for a `WHERE` clause. The SQL only consists of this crate's own fragments, and all values are bound as
/// parameters.
#[derive(Default)]
pub(crate) struct Conditions {
    clauses: Vec<String>,
    values: Vec<Box<dyn ToSql + Sync + Send>>,
    /// Number of the parameter that holds the tenant names.
    tenants: Option<usize>,
    is_single_execution: bool,
    needs_custom_plan: bool,
}

impl Conditions {
    fn add<T: ToSql + Sync + Send + 'static>(&mut self, clause: impl FnOnce(usize) -> String, value: T) {
        let position = self.bind(value);
        self.clauses.push(clause(position));
    }

    /// Binds a parameter without adding a clause, and returns its number.
    fn bind<T: ToSql + Sync + Send + 'static>(&mut self, value: T) -> usize {
        self.values.push(Box::new(value));
        self.values.len()
    }

    fn scope(&mut self, resource: Resource, scope: &TenantScope) {
        if let TenantScope::VisibleTo { tenants, user } = scope
            && resource.guard() != VisibilitySource::None
        {
            // With a single tenant, an equality comparison lets the index also return the rows in sort order.
            let is_one = tenants.len() == 1;
            let tenants = self.bind(tenants.clone());
            let user = self.bind(user.clone());
            let equal = if is_one {
                format!("(${tenants}::text[])[1]")
            } else {
                format!("ANY(${tenants})")
            };
            let name = format!("${user}");
            self.clauses
                .push(resource.guard().condition(resource.view(), &equal, &name));
            self.tenants = Some(tenants);
        }
    }

    /// Returns an `ORDER BY` clause that puts the objects of the scope's tenants first.
    pub(crate) fn order_own_tenants_first(&self) -> String {
        let order = |tenants| format!(" ORDER BY tenant_name <> ALL(${tenants})");
        self.tenants.map(order).unwrap_or_default()
    }

    fn equal(&mut self, resource: Resource, column: &str, values: &[String]) {
        if [Resource::USER_GROUPS, Resource::USER_GROUPS_WITH_DATA].contains(&resource) && column == "name" {
            return self.any_of("lower(name)", values.iter().map(|name| name.to_lowercase()).collect());
        }
        if !resource.is_uuid(column) {
            return self.any_of(&format!("{column}::text"), values.to_vec());
        }
        // A value that is not a valid UUID cannot match any row.
        let values: Vec<Uuid> = values.iter().filter_map(|value| value.parse().ok()).collect();
        match values[..] {
            // With `=`, PostgreSQL would drop the column from the sort order. See `sort_keys`.
            [one] if (resource, column) == (Resource::EVENTS, "execution_id") => {
                self.add(|n| format!("execution_id_uuid = ANY(ARRAY[${n}::uuid])"), one);
                self.is_single_execution = true;
            }
            _ => self.any_of(&format!("{column}_uuid"), values),
        }
    }

    fn any_of<T>(&mut self, column: &str, mut values: Vec<T>)
    where
        T: ToSql + Sync + Send + 'static,
        Vec<T>: ToSql,
    {
        match values.pop() {
            // With a single value, an equality comparison lets the index also return the rows in sort order.
            Some(value) if values.is_empty() => self.add(|n| format!("{column} = ${n}"), value),
            last => {
                values.extend(last);
                self.add(|n| format!("{column} = ANY(${n})"), values);
            }
        }
    }

    pub(crate) fn where_clause(&self) -> String {
        if self.clauses.is_empty() {
            String::new()
        } else {
            format!(" WHERE {}", self.clauses.join(" AND "))
        }
    }

    /// Runs a query that has these conditions, with the kind of plan that they need.
    pub(crate) async fn query(&self, client: &Connection, sql: &str) -> Result<Vec<Row>, StoreError> {
        self.query_as(client, sql, RowUse::Decoded, std::convert::identity)
            .await
    }

    async fn query_as<T>(
        &self,
        client: &Connection,
        sql: &str,
        row_use: RowUse,
        convert: fn(Row) -> T,
    ) -> Result<Vec<T>, StoreError> {
        if self.needs_custom_plan {
            client.read_uncached_as(sql, &self.parameters(), row_use, convert).await
        } else {
            client.read_as(sql, &self.parameters(), row_use, convert).await
        }
    }

    /// Like [`Self::query`], for an aggregate.
    pub(crate) async fn query_one(&self, client: &Connection, sql: &str) -> Result<Row, StoreError> {
        let row = self.query(client, sql).await?.pop();
        row.ok_or_else(|| StoreError::Internal("an aggregate returned no row".into()))
    }

    pub(crate) fn parameters(&self) -> Vec<&(dyn ToSql + Sync)> {
        self.values
            .iter()
            .map(|value| value.as_ref() as &(dyn ToSql + Sync))
            .collect()
    }
}

/// Escapes a string so that it matches only itself in a `LIKE` pattern.
fn escape_like(text: &str) -> String {
    text.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_")
}

/// Returns the expression on which the column's trigram index is built. It differs from the plain column so that `=`
/// comparisons do not use that index.
fn trigram_expression(column: &str) -> String {
    format!("({column} || '')")
}

pub(crate) fn conditions(resource: Resource, query: &ListQuery) -> Result<Conditions, StoreError> {
    let mut conditions = Conditions {
        needs_custom_plan: !query.can_use_generic_plan(resource),
        ..Conditions::default()
    };
    conditions.scope(resource, &query.scope);
    for (field, values) in &query.equal {
        conditions.equal(resource, resource.attribute(field)?, values);
    }
    for (field, pattern) in &query.like {
        let column = resource.column(field)?;
        conditions.add(|n| format!("{column} ILIKE ${n}"), pattern.clone());
    }
    for (field, from, to) in &query.range {
        let column = resource.column(field)?;
        let (column, kind) = if resource.is_uuid(column) {
            (format!("{column}_uuid"), "uuid")
        } else {
            (column.to_owned(), "timestamptz")
        };
        for (bound, operator) in [(from, ">="), (to, "<")]
            .into_iter()
            .filter(|(bound, _)| !bound.is_empty())
        {
            conditions.add(|n| format!("{column} {operator} ${n}::text::{kind}"), bound.clone());
        }
    }
    let mut searched: Vec<_> = query.search.iter().map(|part| (resource.search(), part)).collect();
    if let Some(part) = &query.search_name {
        searched.push((resource.column("display_name")?, part));
    }
    let searched = searched
        .into_iter()
        .map(|(column, part)| (trigram_expression(column), part));
    let parts: Vec<String> = searched
        .map(|(column, part)| {
            format!(
                "{column} ILIKE ${}",
                conditions.bind(format!("%{}%", escape_like(part)))
            )
        })
        .collect();
    if !parts.is_empty() {
        conditions.clauses.push(format!("({})", parts.join(" OR ")));
    }
    conditions.rules(resource, &query.rules)?;
    Ok(conditions)
}

/// Returns the sort keys of a list, each with whether the order is descending.
fn sort_keys(
    resource: Resource,
    sort: &[(String, bool)],
    conditions: &mut Conditions,
) -> Result<Vec<(String, bool)>, StoreError> {
    let mut key = |field: &str| match field
        .strip_prefix("label:")
        .filter(|_| resource == Resource::DEPLOYMENTS)
    {
        Some(label) => Ok(format!(
            "(SELECT min(l ->> 'value') FROM deployments t, jsonb_array_elements(t.labels) l
                WHERE t.ctid = api_deployments.place AND l ->> 'key' = lower(${}))",
            conditions.bind(label.to_owned())
        )),
        None => resource.attribute(field).map(str::to_owned),
    };
    let requested = sort.iter().map(|(field, is_desc)| Ok((key(field)?, *is_desc)));
    let mut sort_keys = requested.collect::<Result<Vec<_>, StoreError>>()?;
    // Ties are broken in the direction of the first key, so that reversing the sort gives exactly the reversed list.
    let descending = sort.first().is_some_and(|(_, is_desc)| *is_desc);
    let ties = resource.order().split(", ");
    let ties = ties.filter(|column| !sort.iter().any(|(field, _)| field == column));
    sort_keys.extend(ties.map(|column| (column.to_owned(), descending)));
    // This key does not change the order, but only one index can serve it. For a large execution, PostgreSQL would
    // otherwise scan the events of all executions, expecting to find matches early.
    if conditions.is_single_execution && sort_keys.first().is_some_and(|(key, _)| key == "reported_timestamp") {
        sort_keys.insert(0, ("execution_id_uuid".into(), descending));
    }
    Ok(sort_keys)
}

/// Returns the `ORDER BY` expressions for a list, or for the reversed list.
fn order(columns: &[(String, bool)], is_reversed: bool) -> String {
    let key =
        |(column, is_desc): &(String, bool)| format!("{column}{}", if *is_desc == is_reversed { "" } else { " DESC" });
    columns.iter().map(key).collect::<Vec<_>>().join(", ")
}

/// Returns the statement that selects a page of objects, and its parameters. Given the exact `total`, the statement
/// reads from the nearer end of the list.
fn page_statement(
    resource: Resource,
    query: &ListQuery,
    total: Option<i64>,
) -> Result<(String, Conditions), StoreError> {
    let mut conditions = conditions(resource, query)?;
    let remaining = total.map(|total| (total - query.offset).max(0));
    let (size, offset, is_reversed) = match query.size.zip(remaining) {
        Some((size, remaining)) if remaining < query.offset => {
            (Some(size.min(remaining)), (remaining - size).max(0), true)
        }
        _ => (query.size, query.offset, false),
    };
    let view = resource.view();
    let columns = sort_keys(resource, &query.sort, &mut conditions)?;
    let mut selection = format!(
        "{} ORDER BY {}",
        conditions.where_clause(),
        order(&columns, is_reversed)
    );
    selection.extend(size.map(|size| format!(" LIMIT {size}")));
    if offset > 0 {
        selection += &format!(" OFFSET ${}", conditions.bind(offset));
    }
    // Filters and sort keys read this field from the object.
    let selected_by = Vec::from_iter(
        selection
            .contains("'deployment_status'")
            .then(|| "deployment_status".to_owned()),
    );
    let with_fields =
        |fields: &[String]| crate::schema::views::view_with_fields(view, &[fields, &selected_by].concat());
    let source = query.fields.as_deref().and_then(with_fields);
    let source = source.as_deref().unwrap_or(view);
    let sql = if resource.is_large() && size.is_some() {
        let order = order(&columns, false);
        let candidates = match selected_by.is_empty() {
            true => history::newest_executions(resource, query, &mut conditions),
            false => with_fields(&[]),
        };
        let places = format!("SELECT place FROM {}{selection}", candidates.as_deref().unwrap_or(view));
        format!("SELECT object FROM {source} WHERE place = ANY(ARRAY({places})) ORDER BY {order}")
    } else {
        format!("SELECT object FROM {source}{selection}")
    };
    Ok((sql, conditions))
}

impl Store {
    /// Returns a page of objects.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn list<T: DeserializeOwned>(
        &self,
        resource: Resource,
        query: &ListQuery,
    ) -> Result<Page<T>, StoreError> {
        self.list_unparsed(resource, query).await?.decode()
    }

    /// Returns the objects that match a query.
    ///
    /// # Errors
    /// Fails like [`Store::list`].
    pub async fn find<T: View>(&self, query: &ListQuery) -> Result<Vec<T>, StoreError> {
        Ok(self.list(T::RESOURCE, query).await?.items)
    }

    /// Returns the object with this ID.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the scope has none.
    pub async fn get<T: View>(&self, scope: &TenantScope, id: &str) -> Result<T, StoreError> {
        self.resource_get(T::RESOURCE, scope, id).await
    }

    /// Returns a page of objects as unparsed JSON, for callers that only forward them.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn list_unparsed(&self, resource: Resource, query: &ListQuery) -> Result<Page<JsonText>, StoreError> {
        if query.offset >= LARGE_OFFSET && totals::is_precounted(resource, query) {
            return self.page_at_large_offset(resource, query).await;
        }
        let (select, conditions) = page_statement(resource, query, None)?;
        let client = self.client().await?;
        let read = conditions.query_as(&client, &select, RowUse::Forwarded, |row| row.get(0));
        let items: Vec<JsonText> = read.await?;
        let found = items.len() as i64;
        let is_last = query.size.is_none_or(|size| found < size) && (found > 0 || query.offset == 0);
        let total = if is_last {
            query.offset + found
        } else if !query.is_counted {
            query.offset + found + i64::from(found > 0)
        } else {
            self.totals.get_or_count(&client, resource, query, found).await?
        };
        let mut filtered = None;
        if !query.rules.is_empty() {
            let unfiltered = ListQuery {
                rules: Vec::new(),
                ..query.clone()
            };
            filtered = Some((self.totals.get_or_count(&client, resource, &unfiltered, found).await? - total).max(0));
        }
        Ok(Page { items, total, filtered })
    }

    /// Returns a page at a large offset. Clients that follow an execution poll for its latest events, so this avoids
    /// reading the earlier ones.
    async fn page_at_large_offset(&self, resource: Resource, query: &ListQuery) -> Result<Page<JsonText>, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.read_transaction().await?;
        let (count, conditions) = totals::count_statement(resource, query)?;
        // The total and the page must come from the same snapshot. Bitmap scans are disabled because PostgreSQL assumes
        // that an execution without statistics is small enough to sort.
        let mut begin = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SET LOCAL enable_bitmapscan = off".to_owned();
        // For one execution, the same index serves every offset, and re-planning takes longer than reading.
        if !conditions.is_single_execution {
            begin += "; SET LOCAL plan_cache_mode = auto";
        }
        transaction.batch_execute(&begin).await.map_err(StoreError::from_read)?;
        let counted = transaction.query_one(&count, &conditions.parameters()).await;
        let total = counted.map_err(classify_query_error)?.get(0);
        let (select, conditions) = page_statement(resource, query, Some(total))?;
        let items = transaction.read_objects(&select, &conditions.parameters()).await?;
        transaction.commit_read().await?;
        Ok(Page {
            items,
            total,
            filtered: None,
        })
    }
}

/// Classifies a query error. A value that is invalid for the column's type is reported as a client error.
pub(crate) fn classify_query_error(error: tokio_postgres::Error) -> StoreError {
    match error.as_db_error() {
        Some(db) if db.code().code().starts_with("22") => StoreError::BadQuery(db.message().to_owned()),
        _ => StoreError::from_read(error),
    }
}
