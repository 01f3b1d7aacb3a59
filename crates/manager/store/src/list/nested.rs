//! Lists of items that are nested in objects, such as labels and workflows. The items are deduplicated and sorted by
//! name.

use serde::de::DeserializeOwned;

use super::{Conditions, ListQuery, Operator, Page, Resource, conditions, escape_like};
use crate::{Store, StoreError};

/// The kind of nested item to list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NestedItem {
    /// Label keys.
    LabelKeys,
    /// Values of the labels with this key.
    LabelValues(String),
    /// The workflows of deployments.
    Workflows,
    /// The scaling groups of deployments.
    ScalingGroups,
    /// The types of nodes.
    NodeTypes,
    /// The capabilities of deployments, grouped by deployment.
    Capabilities,
}

impl NestedItem {
    /// Returns three SQL fragments for a row `t` of the objects' table: the source of the items, an item's name, and
    /// its JSON. For `Capabilities`, the JSON is an aggregate.
    fn sql(&self, conditions: &mut Conditions) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::LabelKeys => ("jsonb_array_elements(t.labels) l", "l ->> 'key'", "l -> 'key'"),
            Self::LabelValues(key) => {
                conditions.add(|n| format!("l ->> 'key' = ${n}"), key.clone());
                ("jsonb_array_elements(t.labels) l", "l ->> 'value'", "l -> 'value'")
            }
            Self::Workflows => (
                "jsonb_each(t.workflows) w",
                "w.key",
                "w.value || jsonb_build_object('name', w.key)",
            ),
            Self::ScalingGroups => (
                "jsonb_each(t.scaling_groups) g",
                "g.key",
                "jsonb_build_object('deployment_id', t.id, 'tenant_name', t.tenant_name, 'name', g.key,
                    'members', g.value -> 'members', 'properties', g.value -> 'properties')",
            ),
            Self::Capabilities => (
                "jsonb_each(t.capabilities) c",
                "c.key",
                "jsonb_build_object('deployment_id', t.id, 'tenant_name', t.tenant_name,
                    'capabilities', jsonb_agg(jsonb_build_object(c.key, c.value) ORDER BY c.key))",
            ),
            Self::NodeTypes => (
                "LATERAL (SELECT d.id FROM deployments d WHERE d.row_id = t.deployment_row_id) d",
                "t.type",
                "jsonb_build_object('deployment_id', d.id, 'id', t.id, 'type', t.type)",
            ),
        }
    }
}

impl Store {
    /// Returns a page of the items nested in the objects that match a query. The query's pagination and search apply to
    /// the items, and so do the filter rules in `names`.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] if the query uses an unsupported field.
    pub async fn list_nested<T: DeserializeOwned>(
        &self,
        resource: Resource,
        kind: &NestedItem,
        names: &[(Operator, Vec<String>)],
        query: &ListQuery,
    ) -> Result<Page<T>, StoreError> {
        let objects = ListQuery {
            search: None,
            ..query.clone()
        };
        let mut conditions = conditions(resource, &objects)?;
        let object_filter = conditions.where_clause();
        let object_clause_count = conditions.clauses.len();
        let (source, name, item) = kind.sql(&mut conditions);
        for (operator, values) in names {
            conditions.field_rule(name, *operator, values);
        }
        if let Some(search) = &query.search {
            conditions.add(|n| format!("{name} ILIKE ${n}"), format!("%{}%", escape_like(search)));
        }
        let clauses = conditions.clauses[object_clause_count..].iter();
        let item_filter: String = clauses.map(|clause| format!(" AND {clause}")).collect();
        let (sort_name, group_by) = match kind {
            NestedItem::Capabilities => ("t.id", " GROUP BY t.row_id, t.id, t.tenant_name"),
            _ => (name, ""),
        };
        // Clients identify a workflow by its name, even if blueprints define it differently.
        let distinct = match kind {
            NestedItem::Workflows => "DISTINCT ON (1)",
            _ => "DISTINCT",
        };
        let size = conditions.bind(query.size);
        let offset = conditions.bind(query.offset);
        let sql = format!(
            "WITH found AS (SELECT {distinct} {sort_name} AS name, {item} AS item FROM {table} t, {source}
                WHERE t.ctid IN (SELECT place FROM {view}{object_filter}){item_filter}{group_by} ORDER BY 1, 2),
            page AS (SELECT * FROM found ORDER BY name, item LIMIT ${size}::bigint OFFSET ${offset}::bigint)
            SELECT ARRAY(SELECT item FROM page ORDER BY name, item), (SELECT count(*) FROM found)",
            table = resource.table(),
            view = resource.view()
        );
        let client = self.client().await?;
        let row = conditions.query_one(&client, &sql).await?;
        let items = row.get(0);
        let total = row.get(1);
        Page {
            items,
            total,
            filtered: None,
        }
        .decode()
    }
}
