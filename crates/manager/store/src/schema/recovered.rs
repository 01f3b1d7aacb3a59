//! Access to a database that has just been recovered from a backup, before any manager uses it. It may have the schema
//! of any release.

use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::catalog::file_references::REFERENCES_SQL;
use crate::connection::connector::external_session_settings;
use crate::connection::sessions::APPLICATION_NAME;
use crate::schema::identity::read_identity;
use crate::secrets::encrypted_values::EncryptedValue;
use crate::{DatabaseIdentity, EncryptedValueKind, EncryptedValueLocation, FileReferences, StoreError};

const HOLD_SCHEMA_SQL: &str = include_str!("../../migrations/V53__restore_hold.sql");
/// Snapshots and log bundles affect only this cluster, and a snapshot's restore must finish. They are not held.
pub(crate) const HOLD_EXECUTIONS_SQL: &str = concat!(
    "INSERT INTO recovery.held_executions SELECT id FROM executions
    WHERE status NOT IN ",
    ended!(),
    "
        AND (NOT is_system_workflow OR workflow_id = 'update_plugin')
    ON CONFLICT DO NOTHING"
);

/// A superuser's connection to the manager's database in a recovered server, or the owner's to an external database.
pub struct RecoveredStore(pub Client);

/// Treats a table or column that the database's release did not have yet as empty.
pub(crate) fn or_empty<T: Default>(result: Result<T, tokio_postgres::Error>) -> Result<T, StoreError> {
    let is_absent = |code: &SqlState| [SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_COLUMN].contains(code);
    match result {
        Err(error) if error.code().is_some_and(is_absent) => Ok(T::default()),
        result => result.map_err(StoreError::from_read),
    }
}

impl RecoveredStore {
    /// Configures a direct connection to an external database.
    pub async fn external(client: Client) -> Result<Self, StoreError> {
        let settings = format!("{}; SET lock_timeout = '30s'", external_session_settings());
        client.batch_execute(&settings).await.map_err(StoreError::from_read)?;
        Ok(Self(client))
    }

    /// Reads the database's evidence of its cluster.
    pub async fn identity(&self) -> Result<DatabaseIdentity, StoreError> {
        read_identity(&self.0).await.map_err(StoreError::from_read)
    }

    /// Returns every path of the file store that belongs to a row.
    pub async fn file_references(&self) -> Result<FileReferences, StoreError> {
        let rows = self.0.query(REFERENCES_SQL, &[]).await.map_err(StoreError::from_read)?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Returns the nodes whose managers have started a statement in the last 15 seconds. A server can keep the sessions
    /// of a lost machine for hours, so a session alone proves nothing.
    pub async fn active_managers(&self) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT DISTINCT substr(application_name, length($1::text) + 2) FROM pg_stat_activity
            WHERE datname = current_database() AND starts_with(application_name, $1)
                AND query_start > now() - interval '15 seconds' ORDER BY 1";
        let rows = self
            .0
            .query(sql, &[&APPLICATION_NAME])
            .await
            .map_err(StoreError::from_read)?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Holds an external database like [`Self::hold`]. It first ends the sessions of lost managers, and so their locks.
    pub async fn hold_external(&self) -> Result<(), StoreError> {
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE datname = current_database() AND usename = current_user AND starts_with(application_name, $1)";
        self.0
            .execute(terminate, &[&APPLICATION_NAME])
            .await
            .map_err(StoreError::from_read)?;
        let hold = format!(
            "{HOLD_SCHEMA_SQL} INSERT INTO recovery.hold DEFAULT VALUES ON CONFLICT DO NOTHING; {HOLD_EXECUTIONS_SQL}"
        );
        self.0.batch_execute(&hold).await.map_err(StoreError::from_write)
    }

    /// Returns at most `limit` encrypted values of one kind, sorted by tenant and name and starting after `after`.
    pub async fn encrypted_values(
        &self,
        kind: EncryptedValueKind,
        after: Option<&EncryptedValueLocation>,
        limit: i64,
    ) -> Result<Vec<EncryptedValue>, StoreError> {
        let no_key: &[u8] = &[];
        let (tenant, name) = after.map(|location| (&location.tenant, &location.name)).unzip();
        let rows = self
            .0
            .query(&kind.other_keys_sql(), &[&no_key, &tenant, &name, &limit])
            .await;
        Ok(or_empty(rows)?.iter().map(|row| kind.value_in(row)).collect())
    }

    /// Makes policies ignore each host until its agent has connected to this cluster.
    pub async fn mark_agents_restored(&self) -> Result<(), StoreError> {
        let sql = "UPDATE agents SET state = 'restored' WHERE state = 'started'";
        or_empty(self.0.batch_execute(sql).await)
    }

    /// Returns the agents with the addresses that they know. A database of an earlier release has no sessions.
    pub async fn agent_endpoints(&self) -> Result<Vec<crate::AgentEndpoints>, StoreError> {
        let sql = r#"SELECT jsonb_build_object('tenant', a.tenant_name, 'deployment', d.id, 'name', a.name,
                'known', jsonb_build_object('addresses', coalesce(
                    nullif(to_jsonb(a) #> '{session,known,addresses}', '[]'),
                    jsonb_path_query_array(i.runtime_properties,
                        '$.cloudify_agent.rest_host[*] ? (@.type() == "string")'))))
            FROM agents a JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id
            JOIN deployments d ON d.row_id = i.deployment_row_id
            WHERE a.state NOT IN ('deleted', 'upgraded') ORDER BY a.tenant_name, d.id, a.name"#;
        let rows = or_empty(self.0.query(sql, &[]).await)?;
        rows.iter().map(crate::connection::decode).collect()
    }

    /// Holds the cluster and all executions that have not ended. `role` is the managers' database role.
    pub async fn hold(&self, role: &'static str) -> Result<(), StoreError> {
        let sql = format!(
            "{HOLD_SCHEMA_SQL}
            DO $$ BEGIN CREATE ROLE {role} LOGIN; EXCEPTION WHEN duplicate_object THEN NULL; END $$;
            ALTER SCHEMA recovery OWNER TO {role};
            ALTER TABLE recovery.hold OWNER TO {role};
            ALTER TABLE recovery.held_executions OWNER TO {role};
            INSERT INTO recovery.hold DEFAULT VALUES ON CONFLICT DO NOTHING"
        );
        self.0.batch_execute(&sql).await.map_err(StoreError::from_write)?;
        or_empty(self.0.batch_execute(HOLD_EXECUTIONS_SQL).await)
    }
}
