//! The change feed for some lists, in an order that all nodes agree on
//! (docs/development/decisions/0057-number-changes-after-they-commit.md).

use std::ops::RangeInclusive;
use std::time::Duration;

use conclave_model::ChangeEvent;
use tokio_postgres::types::Json;

use super::{ListQuery, Resource, conditions};
use crate::{Store, StoreError, TenantScope};

/// A list whose changes are recorded in the change feed.
#[derive(Debug, Clone, Copy)]
pub struct TrackedList {
    /// Table name.
    pub name: &'static str,
    resource: Resource,
    /// SQL condition that finds the object of change `c`.
    key: &'static str,
}

impl TrackedList {
    /// Deployments, executions, node instances, operations and events.
    pub const ALL: [Self; 5] = [
        Self {
            name: "deployments",
            resource: Resource::DEPLOYMENTS,
            key: "id = c.key AND tenant_name = c.tenant_name",
        },
        Self {
            name: "executions",
            resource: Resource::EXECUTIONS,
            key: "id_uuid = c.key::uuid",
        },
        Self {
            name: "node_instances",
            resource: Resource::NODE_INSTANCES,
            key: "id = c.key AND tenant_name = c.tenant_name",
        },
        Self {
            name: "operations",
            resource: Resource::OPERATIONS,
            key: "id_uuid = c.key::uuid",
        },
        Self {
            name: "events",
            resource: Resource::EVENTS,
            key: "_storage_id = c.key::bigint",
        },
    ];
}

impl Store {
    /// Returns the range of positions after which all changes are available. Changes keep being recorded for 15 minutes
    /// after the last call.
    pub async fn changes_follow(&self) -> Result<RangeInclusive<i64>, StoreError> {
        let feed = self
            .client()
            .await?
            .read_one("SELECT oldest, latest FROM follow_changes()", &[])
            .await?;
        Ok(feed.get(0)..=feed.get(1))
    }

    /// Returns the current position of the feed. It first waits for the writing transactions of this database, because
    /// they may not have recorded their changes.
    pub async fn changes_begin(&self) -> Result<i64, StoreError> {
        self.changes_follow().await?;
        let sql = "SELECT array_agg(backend_xid::text) AS running FROM pg_stat_activity
            WHERE datname = current_database() AND backend_xid IS NOT NULL
                AND ($1::text[] IS NULL OR backend_xid::text = ANY ($1))";
        let mut running: Option<Vec<String>> = None;
        loop {
            running = self.client().await?.read_one(sql, &[&running]).await?.get("running");
            if running.is_none() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(*self.changes_follow().await?.end())
    }

    /// Returns the changes in a range of positions that are visible in `scope`, each with the current state of its
    /// object. For a deleted object, only the deletion is returned.
    pub async fn changes(
        &self,
        kind: TrackedList,
        scope: &TenantScope,
        positions: &RangeInclusive<i64>,
    ) -> Result<Vec<(i64, ChangeEvent)>, StoreError> {
        let visible = |resource| conditions(resource, &ListQuery::all(scope.clone()));
        let mut object = visible(kind.resource)?;
        let deployment = visible(Resource::DEPLOYMENTS)?.where_clause();
        object.clauses.push(kind.key.into());
        let from = object.bind(*positions.start());
        let to = object.bind(*positions.end());
        let name = kind.name;
        let view = kind.resource.view();
        // Other tenants can see a global deployment but not its executions.
        let sql = format!(
            "WITH c AS MATERIALIZED (SELECT * FROM changes WHERE position BETWEEN ${from} AND ${to} AND kind = '{name}')
            SELECT c.position, jsonb_build_object('action', c.action, 'id', c.key,
                'tenant_name', coalesce(c.tenant_name, v.tenant_name), 'state', c.state, 'object', v.object)
            FROM c
            LEFT JOIN LATERAL (SELECT tenant_name, object FROM {view}{} AND c.action <> 'deleted' LIMIT 1) v ON true
            WHERE v.object IS NOT NULL OR c.action = 'deleted' AND EXISTS (SELECT FROM (
                SELECT c.tenant_name, u.username AS created_by,
                    CASE WHEN c.kind = 'executions' AND d.visibility = 'global' THEN 'tenant'
                        ELSE coalesce(c.visibility, d.visibility) END AS visibility
                FROM (SELECT) one LEFT JOIN deployments d ON d.row_id = c.deployment_row_id
                JOIN users u ON u.id = coalesce(c.created_by, d.created_by)
            ) {}{deployment})",
            object.where_clause(), Resource::DEPLOYMENTS.view()
        );
        let rows = self.client().await?.read(&sql, &object.parameters()).await?;
        let mut changes = Vec::new();
        for row in rows {
            let Json(change) = row.try_get(1).map_err(StoreError::from_read)?;
            changes.push((row.get(0), change));
        }
        Ok(changes)
    }
}
