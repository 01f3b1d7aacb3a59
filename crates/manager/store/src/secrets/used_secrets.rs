//! The encrypted secret values that have reached each deployment. The deployment's mask is built from them.

use conclave_model::{DeploymentId, SecretKey, TenantName, Username};
use conclave_types::{ExecutionId, GraphId};
use serde_json::{Value, json};

use crate::users::authority::Bookkeeping;
use crate::{EncryptedValueKind, EncryptedValueLocation, Store, StoreError};

/// The names under which protected and other values are encrypted.
const PROTECTED_LOCATION: &str = "used by a deployment";
const ORDINARY_LOCATION: &str = "ordinary secret of a deployment";

/// An object that identifies a deployment, and thereby a mask.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum MaskSubject {
    Deployment(TenantName, DeploymentId),
    Execution(ExecutionId),
    Graph(GraphId),
}

/// Selects the values of a mask. The default selects all of them, as logs and errors need.
#[derive(Debug, Clone, Default)]
pub struct MaskFilter {
    /// Whether only hidden and private values are selected.
    pub only_protected: bool,
    /// The tenants in which the reader can upload code. In their deployments, the values that are neither hidden nor
    /// private are omitted. The next two fields apply only there.
    pub code_tenants: Vec<TenantName>,
    /// The user whose own values are omitted.
    pub reader: Option<Username>,
    /// The tenants whose values are omitted.
    pub managed_tenants: Vec<TenantName>,
}

/// A set of values.
#[derive(Debug, Clone, Copy)]
pub enum MaskSource<'a> {
    /// The values that have reached one deployment.
    Subject(&'a MaskSubject),
    /// All values that may have reached any of a tenant's deployments.
    Tenant(&'a TenantName),
}

/// Identifies a set of values without reading them.
#[derive(Debug, Clone)]
pub struct MaskFingerprint {
    pub hash: Vec<u8>,
    /// The total size of the encrypted values.
    pub bytes: i64,
}

#[derive(Debug, Clone)]
pub struct MaskSummary {
    pub tenant: TenantName,
    /// `None` for an execution that has no deployment.
    pub deployment: Option<DeploymentId>,
    /// False if an earlier release or Cloudify has stored the deployment, without recording all values.
    pub is_complete: bool,
    pub fingerprint: MaskFingerprint,
}

/// The secret that a value comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct SecretOrigin {
    /// The owner of a hidden or private value. The empty name means that the value has no single owner.
    pub owner: Option<Username>,
    /// `None` for a value that a function has computed, or that version 0.4 has recorded.
    pub secret: Option<(TenantName, SecretKey)>,
}

#[derive(Debug, Clone)]
pub struct UsedSecret {
    pub origin: SecretOrigin,
    pub digest: String,
    pub location: EncryptedValueLocation,
    pub encrypted: Vec<u8>,
}

impl EncryptedValueLocation {
    /// Returns the location of a value that has reached a deployment.
    pub fn of_used_secret(origin: &SecretOrigin) -> Self {
        match origin.owner {
            Some(_) => Self::without_tenant(PROTECTED_LOCATION.into()),
            None => Self::without_tenant(ORDINARY_LOCATION.into()),
        }
    }

    /// Returns the location of a value that an execution has read.
    pub fn of_execution_secret(execution: ExecutionId) -> Self {
        Self::without_tenant(execution.to_string())
    }

    fn without_tenant(name: String) -> Self {
        Self {
            kind: EncryptedValueKind::Value,
            tenant: TenantName::default(),
            name,
        }
    }
}

/// Resolves the JSON list `$1` of subjects to the rows `t`. The subqueries keep every lookup on an index.
const SUBJECTS: &str = "(SELECT w.position, e.id AS execution, d.row_id, d.id AS deployment,
        coalesce(d.tenant_name, e.tenant_name) AS tenant
    FROM jsonb_array_elements($1::jsonb) WITH ORDINALITY w (subject, position)
    LEFT JOIN LATERAL (SELECT id, tenant_name, deployment_row_id FROM executions
        WHERE id = coalesce((w.subject ->> 'execution')::uuid,
            (SELECT g.execution_id FROM tasks_graphs g WHERE g.id = (w.subject ->> 'graph')::uuid)) LIMIT 1) e ON true
    LEFT JOIN LATERAL (SELECT row_id, id, tenant_name FROM deployments
        WHERE row_id = coalesce(e.deployment_row_id, (SELECT n.row_id FROM deployments n
            WHERE n.tenant_name = w.subject ->> 'tenant' AND n.id = w.subject ->> 'deployment')) LIMIT 1) d ON true) t";
/// Applies the [`MaskFilter`] in `$2` to `$5` to the values `v`.
const FILTER: &str = "(NOT $2::boolean OR v.owner IS NOT NULL) AND (t.tenant <> ALL($5::text[])
    OR v.owner IS NOT NULL AND v.owner IS DISTINCT FROM $3::text
        AND coalesce(v.secret_tenant, t.tenant) <> ALL($4::text[]))";
/// Aggregates the values `v` to a [`MaskFingerprint`].
const FINGERPRINT: &str = "coalesce(sum(length(v.sealed)), 0)::bigint AS bytes, sha256(convert_to(coalesce(string_agg(
    ROW(v.digest, v.owner, v.secret_tenant, v.secret_key)::text, '' ORDER BY v.digest), ''), 'UTF8')) AS hash";

/// Returns the query for the values of the subject `t`. A value becomes protected when its secret is hidden later, and
/// gets that secret's owner when the secret is deleted.
fn subject_values() -> String {
    format!(
        "SELECT s.digest, s.sealed, s.secret_tenant, s.secret_key, '' AS location_tenant,
            CASE WHEN s.is_protected THEN '{PROTECTED_LOCATION}' ELSE '{ORDINARY_LOCATION}' END AS location_name,
            CASE WHEN s.is_protected OR s.owner <> '' THEN s.owner ELSE (
                SELECT u.username FROM secrets c JOIN users u ON u.id = c.created_by
                WHERE c.tenant_name = s.secret_tenant AND c.key = s.secret_key AND c.is_hidden_value) END AS owner
        FROM used_secrets s WHERE s.deployment_row_id = t.row_id
        UNION ALL SELECT x.digest, x.sealed, NULL, NULL, '', x.execution_id::text, NULL
        FROM execution_secrets x WHERE x.execution_id = t.execution
            AND NOT EXISTS (SELECT FROM used_secrets s WHERE s.deployment_row_id = t.row_id AND s.digest = x.digest)"
    )
}

impl MaskSubject {
    fn to_json(&self) -> Value {
        match self {
            Self::Deployment(tenant, id) => json!({"tenant": tenant, "deployment": id}),
            Self::Execution(id) => json!({"execution": id}),
            Self::Graph(id) => json!({"graph": id}),
        }
    }
}

impl MaskSource<'_> {
    /// Returns the query for the filtered values, and its first parameter.
    fn query(self) -> (String, Value) {
        match self {
            Self::Subject(subject) => {
                let values = subject_values();
                let sql = format!("SELECT v.* FROM {SUBJECTS}, LATERAL ({values}) v WHERE {FILTER}");
                (sql, json!([subject.to_json()]))
            }
            Self::Tenant(tenant) => {
                // A ciphertext begins with its key's ID and a random nonce, which identify it.
                let sql = format!(
                    "SELECT DISTINCT ON (v.digest) v.* FROM (SELECT $1::jsonb ->> 0 AS tenant) t, LATERAL (
                        SELECT encode(substring(c.value FOR 48), 'hex') AS digest, c.value AS sealed,
                            c.tenant_name AS secret_tenant, c.key AS secret_key, c.tenant_name AS location_tenant,
                            c.key AS location_name,
                            CASE WHEN c.is_hidden_value OR c.visibility = 'private' THEN u.username END AS owner
                        FROM secrets c JOIN users u ON u.id = c.created_by
                        WHERE (c.tenant_name = t.tenant OR c.visibility = 'global') AND c.value IS NOT NULL
                        UNION ALL SELECT s.digest, s.sealed, s.secret_tenant, s.secret_key, '',
                            '{PROTECTED_LOCATION}', s.owner
                        FROM used_secrets s JOIN deployments d ON d.row_id = s.deployment_row_id
                        WHERE d.tenant_name = t.tenant AND s.is_protected) v
                    WHERE {FILTER} ORDER BY v.digest, v.secret_tenant, v.secret_key, v.owner"
                );
                (sql, json!([tenant]))
            }
        }
    }
}

fn fingerprint(row: &tokio_postgres::Row) -> MaskFingerprint {
    MaskFingerprint {
        hash: row.get("hash"),
        bytes: row.get("bytes"),
    }
}

impl Store {
    async fn read_filtered(
        &self,
        sql: &str,
        source: &Value,
        filter: &MaskFilter,
    ) -> Result<Vec<tokio_postgres::Row>, StoreError> {
        let managed: Vec<&str> = filter.managed_tenants.iter().map(TenantName::as_str).collect();
        let with_code: Vec<&str> = filter.code_tenants.iter().map(TenantName::as_str).collect();
        let client = self.client().await?;
        client
            .read(
                sql,
                &[source, &filter.only_protected, &filter.reader, &managed, &with_code],
            )
            .await
    }

    /// Returns the summary of each subject's mask, in order, or `None` for a subject that does not exist.
    pub async fn mask_summaries(
        &self,
        subjects: &[MaskSubject],
        filter: &MaskFilter,
    ) -> Result<Vec<Option<MaskSummary>>, StoreError> {
        let values = subject_values();
        let sql = format!(
            "SELECT t.tenant, t.deployment, f.hash, f.bytes, t.row_id IS NULL
                OR (SELECT true FROM complete_masks c WHERE c.deployment_row_id = t.row_id) IS TRUE AS is_complete
            FROM {SUBJECTS}, LATERAL (SELECT {FINGERPRINT} FROM ({values}) v WHERE {FILTER}) f ORDER BY t.position"
        );
        let subjects: Value = subjects.iter().map(MaskSubject::to_json).collect();
        let rows = self.read_filtered(&sql, &subjects, filter).await?;
        let summary = |row: &tokio_postgres::Row| {
            Some(MaskSummary {
                tenant: row.get::<_, Option<TenantName>>("tenant")?,
                deployment: row.get("deployment"),
                is_complete: row.get("is_complete"),
                fingerprint: fingerprint(row),
            })
        };
        Ok(rows.iter().map(summary).collect())
    }

    /// Returns the fingerprint of a set of values. The values follow, unless they exceed `max_bytes`.
    pub async fn mask_values(
        &self,
        source: MaskSource<'_>,
        filter: &MaskFilter,
        max_bytes: i64,
    ) -> Result<(MaskFingerprint, Vec<UsedSecret>), StoreError> {
        let (values, parameter) = source.query();
        let sql = format!(
            "WITH v AS MATERIALIZED ({values})
            SELECT f.hash, f.bytes, v.* FROM (SELECT {FINGERPRINT} FROM v) f LEFT JOIN v ON f.bytes <= {max_bytes}"
        );
        let rows = self.read_filtered(&sql, &parameter, filter).await?;
        let first = rows
            .first()
            .ok_or_else(|| StoreError::Internal("an aggregate returned no row".into()))?;
        let value = |row: &tokio_postgres::Row| {
            let secret_tenant: Option<TenantName> = row.get("secret_tenant");
            Some(UsedSecret {
                digest: row.get::<_, Option<String>>("digest")?,
                origin: SecretOrigin {
                    owner: row.get("owner"),
                    secret: secret_tenant.zip(row.get("secret_key")),
                },
                location: EncryptedValueLocation {
                    kind: EncryptedValueKind::Value,
                    tenant: row.get("location_tenant"),
                    name: row.get("location_name"),
                },
                encrypted: row.get("sealed"),
            })
        };
        Ok((fingerprint(first), rows.iter().filter_map(value).collect()))
    }

    /// Records that a value reaches a deployment. For an execution, `for_execution` is the value encrypted for it.
    pub async fn used_secret_add(
        &self,
        subject: &MaskSubject,
        used: &UsedSecret,
        for_execution: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let sql = format!(
            "WITH target AS (SELECT * FROM {SUBJECTS}),
            of_execution AS (INSERT INTO execution_secrets SELECT execution, $2::text, $7::bytea FROM target
                WHERE execution IS NOT NULL AND $7::bytea IS NOT NULL ON CONFLICT DO NOTHING),
            of_earlier_release AS (UPDATE used_secrets SET secret_tenant = $5::text, secret_key = $6::text
                WHERE deployment_row_id = (SELECT row_id FROM target) AND digest = $2
                    AND secret_key IS NULL AND $6::text IS NOT NULL)
            INSERT INTO used_secrets (deployment_row_id, digest, sealed, owner, is_protected, secret_tenant, secret_key)
            SELECT row_id, $2, $3::bytea, coalesce($4::text, ''), $4::text IS NOT NULL, $5, $6 FROM target
            WHERE row_id IS NOT NULL
            ON CONFLICT DO NOTHING"
        );
        let subjects = json!([subject.to_json()]);
        let (tenant, key) = used.origin.secret.clone().unzip();
        let client = self.writer(&Bookkeeping).await?;
        client
            .write(
                &sql,
                &[
                    &subjects,
                    &used.digest,
                    &used.encrypted,
                    &used.origin.owner,
                    &tenant,
                    &key,
                    &for_execution,
                ],
            )
            .await?;
        Ok(())
    }

    /// Returns the stored values of a deployment that may contain unrecorded secrets.
    pub async fn values_with_secrets(&self, subject: &MaskSubject) -> Result<Vec<Value>, StoreError> {
        let sql = format!(
            "SELECT v.value FROM {SUBJECTS}, LATERAL (SELECT inputs AS value FROM deployments WHERE row_id = t.row_id
                UNION SELECT runtime_properties FROM node_instances WHERE deployment_row_id = t.row_id
                UNION SELECT system_properties FROM node_instances WHERE deployment_row_id = t.row_id
                UNION SELECT node_instances FROM deployment_modifications WHERE deployment_row_id = t.row_id) v
            WHERE v.value IS NOT NULL"
        );
        let subjects = json!([subject.to_json()]);
        let rows = self.client().await?.read(&sql, &[&subjects]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Notes that all values in a deployment are recorded. It skips a deployment that a request has locked.
    pub async fn used_secrets_complete(&self, subject: &MaskSubject) -> Result<(), StoreError> {
        let sql = format!(
            "INSERT INTO complete_masks SELECT row_id FROM (SELECT row_id FROM deployments
                WHERE row_id = (SELECT t.row_id FROM {SUBJECTS}) FOR KEY SHARE SKIP LOCKED) unlocked
            ON CONFLICT DO NOTHING"
        );
        let subjects = json!([subject.to_json()]);
        self.writer(&Bookkeeping).await?.write(&sql, &[&subjects]).await?;
        Ok(())
    }
}
