//! Lists of objects as the REST API gives them (docs/reference/rest-api.md#lists): one implementation for all resources.

mod changes;
mod object;
mod parts;
mod removal;
mod resource;
mod rules;
mod summary;
#[cfg(test)]
mod tests;
mod totals;

use tokio_postgres::types::{FromSqlOwned, ToSql};
use uuid::Uuid;

use crate::access::Guard;
use crate::{JsonText, Store, StoreError, TenantScope};

pub use changes::Changing;
pub use object::Kind;
pub use parts::Part;
pub use resource::Resource;
pub use rules::{LabelOperator, Operator, Rule};
pub(crate) use totals::Totals;

/// From this offset on it pays to know where a list ends.
const FAR: i64 = 1000;

/// What a list is asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListQuery {
    /// Whose objects.
    pub scope: TenantScope,
    /// Most items; `None` is all.
    pub size: Option<i64>,
    /// Items to skip.
    pub offset: i64,
    /// Fields to sort by, and whether downwards.
    pub sort: Vec<(String, bool)>,
    /// A field and the values of which it must have one.
    pub equal: Vec<(String, Vec<String>)>,
    /// A field and the ILIKE patterns that it must match.
    pub like: Vec<(String, String)>,
    /// A field, and the bounds of its time: from inclusive, to exclusive; an empty bound is none.
    pub range: Vec<(String, String, String)>,
    /// A part of the id.
    pub search: Option<String>,
    /// A part of what people call it. With [`Self::search`], one of them is enough.
    pub search_name: Option<String>,
    /// What else must hold.
    pub rules: Vec<Rule>,
    /// Without it, the total of a full page is one more than its end.
    pub is_counted: bool,
}

impl ListQuery {
    /// Everything within the scope.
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
        }
    }

    /// Narrows to the objects whose field has this value.
    #[must_use]
    pub fn with(mut self, field: &str, value: &str) -> Self {
        self.equal.push((field.to_owned(), vec![value.to_owned()]));
        self
    }

    /// Whether its values do not matter to PostgreSQL. One id is as rare as another; the level `error` is rarer than `info`.
    fn has_one_best_plan(&self) -> bool {
        let is_id = |field: &str| field == "id" || field.ends_with("_id") && field != "workflow_id";
        // Routes add these by themselves, and no index serves them.
        let is_unindexed = |field: &str| matches!(field, "is_system_workflow" | "type");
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
pub struct Page<T = serde_json::Value> {
    /// The objects, whole.
    pub items: Vec<T>,
    /// How many there are without paging. Of thousands, far from their end, it may be some seconds old.
    pub total: i64,
    /// How many more there would be without rules, if there are rules.
    pub filtered: Option<i64>,
}

/// A WHERE clause in the making: text from our own fragments, values as parameters.
#[derive(Default)]
pub(crate) struct Conditions {
    clauses: Vec<String>,
    values: Vec<Box<dyn ToSql + Sync + Send>>,
    /// The parameter with the tenants.
    tenants: Option<usize>,
    is_of_one_execution: bool,
}

impl Conditions {
    fn add<T: ToSql + Sync + Send + 'static>(&mut self, clause: impl FnOnce(usize) -> String, value: T) {
        let position = self.bind(value);
        self.clauses.push(clause(position));
    }

    /// Adds a parameter alone: its number.
    fn bind<T: ToSql + Sync + Send + 'static>(&mut self, value: T) -> usize {
        self.values.push(Box::new(value));
        self.values.len()
    }

    fn scope(&mut self, resource: Resource, scope: &TenantScope) {
        if let TenantScope::Seen { tenants, user } = scope
            && resource.guard() != Guard::None
        {
            // What an index finds by one tenant it also gives in order.
            let is_one = tenants.len() == 1;
            let (tenants, user) = (self.bind(tenants.clone()), self.bind(user.clone()));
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

    /// An ORDER BY clause by which what belongs to the scope's tenants comes first.
    pub(crate) fn nearest(&self) -> String {
        let order = |tenants| format!(" ORDER BY tenant_name <> ALL(${tenants})");
        self.tenants.map(order).unwrap_or_default()
    }

    fn equal(&mut self, resource: Resource, column: &str, values: &[String]) {
        if !resource.is_uuid(column) {
            return self.any_of(&format!("{column}::text"), values.to_vec());
        }
        // Nothing has what is no UUID.
        let values: Vec<Uuid> = values.iter().filter_map(|value| value.parse().ok()).collect();
        match values[..] {
            // With `=`, PostgreSQL would strike the column from the order: see `keys`.
            [one] if (resource, column) == (Resource::EVENTS, "execution_id") => {
                self.add(|n| format!("execution_id_uuid = ANY(ARRAY[${n}::uuid])"), one);
                self.is_of_one_execution = true;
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
            // What an index finds by one value it also gives in order.
            Some(value) if values.is_empty() => self.add(|n| format!("{column} = ${n}"), value),
            last => {
                values.extend(last);
                self.add(|n| format!("{column} = ANY(${n})"), values);
            }
        }
    }

    pub(crate) fn text(&self) -> String {
        if self.clauses.is_empty() {
            String::new()
        } else {
            format!(" WHERE {}", self.clauses.join(" AND "))
        }
    }

    pub(crate) fn parameters(&self) -> Vec<&(dyn ToSql + Sync)> {
        self.values
            .iter()
            .map(|value| value.as_ref() as &(dyn ToSql + Sync))
            .collect()
    }
}

/// A text as a pattern that matches it alone.
fn literal(text: &str) -> String {
    text.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_")
}

/// A column as its index of trigrams has it: comparisons with `=` do not take that index for theirs.
fn searchable(column: &str) -> String {
    format!("({column} || '')")
}

pub(crate) fn conditions(resource: Resource, query: &ListQuery) -> Result<Conditions, StoreError> {
    let mut conditions = Conditions::default();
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
        for (bound, operator) in [(from, ">="), (to, "<")]
            .into_iter()
            .filter(|(bound, _)| !bound.is_empty())
        {
            conditions.add(
                |n| format!("{column} {operator} ${n}::text::timestamptz"),
                bound.clone(),
            );
        }
    }
    let mut searched: Vec<_> = query.search.iter().map(|part| (resource.search(), part)).collect();
    if let Some(part) = &query.search_name {
        searched.push((resource.column("display_name")?, part));
    }
    let searched = searched.into_iter().map(|(column, part)| (searchable(column), part));
    let parts: Vec<String> = searched
        .map(|(column, part)| format!("{column} ILIKE ${}", conditions.bind(format!("%{}%", literal(part)))))
        .collect();
    if !parts.is_empty() {
        conditions.clauses.push(format!("({})", parts.join(" OR ")));
    }
    for rule in &query.rules {
        conditions.rule(resource, rule)?;
    }
    Ok(conditions)
}

/// What a list is sorted by, and whether downwards.
fn keys(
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
    let wanted = sort.iter().map(|(field, down)| Ok((key(field)?, *down)));
    let mut keys = wanted.collect::<Result<Vec<_>, StoreError>>()?;
    // Ties are broken in the direction of the first key, so that a list turned round is the same list.
    let downwards = sort.first().is_some_and(|(_, down)| *down);
    let ties = resource.order().split(", ");
    let ties = ties.filter(|column| !sort.iter().any(|(field, _)| field == column));
    keys.extend(ties.map(|column| (column.to_owned(), downwards)));
    // It changes no order, and leaves one index. For a large execution PostgreSQL would else go through the events of all, hoping to meet its soon.
    if conditions.is_of_one_execution && keys.first().is_some_and(|(key, _)| key == "reported_timestamp") {
        keys.insert(0, ("execution_id_uuid".into(), downwards));
    }
    Ok(keys)
}

/// The ORDER BY clause of a list, or of the list turned round.
fn order(keys: &[(String, bool)], is_turned: bool) -> String {
    let key = |(column, down): &(String, bool)| format!("{column}{}", if *down == is_turned { "" } else { " DESC" });
    keys.iter().map(key).collect::<Vec<_>>().join(", ")
}

/// The statement that gives a page of objects, and its parameters. With the exact `total` it counts from the nearer end.
fn page(resource: Resource, query: &ListQuery, total: Option<i64>) -> Result<(String, Conditions), StoreError> {
    let mut conditions = conditions(resource, query)?;
    let left = total.map(|total| (total - query.offset).max(0));
    let (size, offset, is_turned) = match query.size.zip(left) {
        Some((size, left)) if left < query.offset => (Some(size.min(left)), (left - size).max(0), true),
        _ => (query.size, query.offset, false),
    };
    let (view, keys) = (resource.view(), keys(resource, &query.sort, &mut conditions)?);
    let mut chosen = format!("FROM {view}{} ORDER BY {}", conditions.text(), order(&keys, is_turned));
    chosen.extend(size.map(|size| format!(" LIMIT {size}")));
    if offset > 0 {
        chosen += &format!(" OFFSET ${}", conditions.bind(offset));
    }
    let sql = if resource.is_large() && size.is_some() {
        let order = order(&keys, false);
        format!("SELECT object FROM {view} WHERE place = ANY(ARRAY(SELECT place {chosen})) ORDER BY {order}")
    } else {
        format!("SELECT object {chosen}")
    };
    Ok((sql, conditions))
}

impl Store {
    /// A page of objects.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] when a field is not offered.
    pub async fn list(&self, resource: Resource, query: &ListQuery) -> Result<Page, StoreError> {
        self.list_as(resource, query).await
    }

    /// The same, for who hands the objects on without a look.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] when a field is not offered.
    pub async fn list_texts(&self, resource: Resource, query: &ListQuery) -> Result<Page<JsonText>, StoreError> {
        self.list_as(resource, query).await
    }

    async fn list_as<T: FromSqlOwned>(&self, resource: Resource, query: &ListQuery) -> Result<Page<T>, StoreError> {
        if query.offset >= FAR && totals::is_kept(resource, query) {
            return self.far_page(resource, query).await;
        }
        let (select, conditions) = page(resource, query, None)?;
        let client = self.client().await?;
        let rows = if query.has_one_best_plan() {
            client.query(&select, &conditions.parameters()).await
        } else {
            client.query_anew(&select, &conditions.parameters()).await
        };
        let rows = rows.map_err(bad_value)?;
        let found = rows.len() as i64;
        let is_last = query.size.is_none_or(|size| found < size) && (found > 0 || query.offset == 0);
        let total = if is_last {
            query.offset + found
        } else if !query.is_counted {
            query.offset + found + i64::from(found > 0)
        } else {
            self.totals.of(&client, resource, query, found).await?
        };
        let mut filtered = None;
        if !query.rules.is_empty() {
            let unfiltered = ListQuery {
                rules: Vec::new(),
                ..query.clone()
            };
            filtered = Some((self.totals.of(&client, resource, &unfiltered, found).await? - total).max(0));
        }
        let items = rows.into_iter().map(|row| row.get(0)).collect();
        Ok(Page { items, total, filtered })
    }

    /// Who follows an execution asks for the end of its events again and again: those before it are not read.
    async fn far_page<T: FromSqlOwned>(&self, resource: Resource, query: &ListQuery) -> Result<Page<T>, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let (count, conditions) = totals::statement(resource, query)?;
        // Total and page are of one moment. An execution that PostgreSQL has no figures of yet is not small enough to be sorted.
        let mut begin = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SET LOCAL enable_bitmapscan = off".to_owned();
        if conditions.is_of_one_execution {
            // One index serves whatever the offset, and to plan anew takes longer than to read.
            begin += "; SET LOCAL plan_cache_mode = force_generic_plan";
        }
        transaction.batch_execute(&begin).await.map_err(StoreError::reading)?;
        let counted = transaction.query_one(&count, &conditions.parameters()).await;
        let total = counted.map_err(bad_value)?.get(0);
        let (select, conditions) = page(resource, query, Some(total))?;
        let rows = transaction
            .query(&select, &conditions.parameters())
            .await
            .map_err(bad_value)?;
        transaction.commit().await.map_err(StoreError::reading)?;
        Ok(Page {
            items: rows.into_iter().map(|row| row.get(0)).collect(),
            total,
            filtered: None,
        })
    }
}

/// A value that the column's type cannot read is the client's mistake.
pub(crate) fn bad_value(error: tokio_postgres::Error) -> StoreError {
    match error.as_db_error() {
        Some(db) if db.code().code().starts_with("22") => StoreError::BadQuery(db.message().to_owned()),
        _ => StoreError::reading(error),
    }
}
