//! What objects hold, listed by itself: each thing once, in the order of names.

use serde_json::Value;

use super::{Conditions, ListQuery, Operator, Page, Resource, bad_value, conditions, literal};
use crate::{Store, StoreError};

/// What is listed of objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The keys of their labels.
    LabelKeys,
    /// The values of their labels of this key.
    LabelValues(String),
    /// The workflows of deployments.
    Workflows,
    /// The scaling groups of deployments.
    ScalingGroups,
    /// The types of nodes.
    NodeTypes,
    /// The capabilities of deployments: those of one together.
    Capabilities,
}

impl Part {
    /// SQL about a row `t` of the objects' table: where the part is, its name, and what is shown of it; `Capabilities` are put together.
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
                "jsonb_build_object('deployment_id', t.id, 'name', g.key, 'members', g.value -> 'members', 'properties', g.value -> 'properties')",
            ),
            Self::Capabilities => (
                "jsonb_each(t.capabilities) c",
                "c.key",
                "jsonb_build_object('deployment_id', t.id, 'capabilities', jsonb_agg(jsonb_build_object(c.key, c.value) ORDER BY c.key))",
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
    /// A page of what the objects of a query hold. The query's page and search are about the parts, and so are the rules for their `names`.
    ///
    /// # Errors
    /// [`StoreError::BadQuery`] when a field is not offered.
    pub async fn parts(
        &self,
        resource: Resource,
        part: &Part,
        names: &[(Operator, Vec<String>)],
        query: &ListQuery,
    ) -> Result<Page, StoreError> {
        let objects = ListQuery {
            search: None,
            ..query.clone()
        };
        let mut conditions = conditions(resource, &objects)?;
        let (chosen, of_objects) = (conditions.text(), conditions.clauses.len());
        let (source, name, item) = part.sql(&mut conditions);
        for (operator, values) in names {
            conditions.field_rule(name, *operator, values);
        }
        if let Some(search) = &query.search {
            conditions.add(|n| format!("{name} ILIKE ${n}"), format!("%{}%", literal(search)));
        }
        let clauses = conditions.clauses[of_objects..].iter();
        let wanted: String = clauses.map(|clause| format!(" AND {clause}")).collect();
        let (shown_name, together) = match part {
            Part::Capabilities => ("t.id", " GROUP BY t.row_id, t.id"),
            _ => (name, ""),
        };
        // Clients know a workflow by its name, however each blueprint defines it.
        let distinct = match part {
            Part::Workflows => "DISTINCT ON (1)",
            _ => "DISTINCT",
        };
        let (size, offset) = (conditions.bind(query.size), conditions.bind(query.offset));
        let sql = format!(
            "WITH found AS (SELECT {distinct} {shown_name} AS name, {item} AS item FROM {table} t, {source}
                WHERE t.ctid IN (SELECT place FROM {view}{chosen}){wanted}{together} ORDER BY 1, 2),
            page AS (SELECT * FROM found ORDER BY name, item LIMIT ${size}::bigint OFFSET ${offset}::bigint)
            SELECT ARRAY(SELECT item FROM page ORDER BY name, item), (SELECT count(*) FROM found)",
            table = resource.table(),
            view = resource.view()
        );
        let client = self.client().await?;
        let row = client
            .query_one(&sql, &conditions.parameters())
            .await
            .map_err(bad_value)?;
        let items: Vec<Value> = row.get(0);
        Ok(Page {
            items,
            total: row.get(1),
            filtered: None,
        })
    }
}
