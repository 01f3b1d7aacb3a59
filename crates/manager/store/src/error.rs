//! The store's error type, and the classification of PostgreSQL errors.

use tokio_postgres::error::SqlState;

use crate::request_transaction::RequestTransaction;

/// The reason why a database read or write failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// The resource does not exist, or not in this tenant.
    #[error("{0} was not found")]
    NotFound(String),
    /// The resource already exists, or the stored version is newer.
    #[error("{0}")]
    Conflict(String),
    /// Other resources depend on the resource.
    #[error("{0}")]
    InUse(String),
    /// The requested action is not allowed.
    #[error("{0}")]
    Illegal(String),
    /// The user on whose behalf the change is made lacks a permission.
    #[error("{0}")]
    Forbidden(String),
    /// A deployment's deletion protection forbids the action.
    #[error("{0}")]
    Protected(String),
    /// Other blueprints import the blueprint.
    #[error("{0}")]
    Imported(String),
    /// The database is unreachable: a failover is in progress, or this node is partitioned from the majority.
    #[error("the database is unavailable: {0}; try again")]
    Unavailable(String),
    /// The provider that stores a secret is temporarily unavailable. Unlike an outage of the database, this affects
    /// only some tenants, so callers limit their retries and continue with other work.
    #[error("{0}; try again")]
    ProviderUnavailable(String),
    /// The connection was lost before the response arrived, so the change may or may not have been committed.
    #[error(
        "the database connection was lost during a write, so the outcome is unknown; check the result before you \
         retry"
    )]
    UnknownOutcome,
    /// Another manager now owns the execution. Nothing was written.
    #[error("execution {0} has been taken over by another manager")]
    Fenced(conclave_types::ExecutionId),
    /// The list does not support a filter, sort key or range, or a value cannot be stored.
    #[error("{0}")]
    BadQuery(String),
    /// The request cannot reserve the memory for what it reads.
    #[error(transparent)]
    OutOfMemory(#[from] conclave_runtime::MemoryShortage),
    /// Any other error. It indicates a bug in this program or in the schema.
    #[error("database error: {0}")]
    Internal(String),
}

impl StoreError {
    /// Creates the error for a change that must wait until the database is current or accepted.
    pub fn outdated() -> Self {
        Self::Unavailable("it went back in time, and an operator must run `conclave database accept`".into())
    }

    /// Creates the error for a resource that does not exist, or not in this tenant. `resource` is the type name that
    /// the API uses.
    pub fn not_found(resource: &str, id: impl std::fmt::Display) -> Self {
        Self::NotFound(format!("Requested `{resource}` with ID `{id}`"))
    }

    /// Classifies the error of a statement that only reads or has not changed anything yet.
    pub(crate) fn from_read(error: tokio_postgres::Error) -> Self {
        Self::classify(error, false)
    }

    /// Classifies the error of a statement or commit that may have changed data.
    pub(crate) fn from_write(error: tokio_postgres::Error) -> Self {
        // Inside a request's transaction, nothing has been committed yet, so the outcome is known.
        Self::classify(error, !crate::request_transaction::is_active())
    }

    fn classify(error: tokio_postgres::Error, writes: bool) -> Self {
        let Some(request) = RequestTransaction::current() else {
            return Self::from_code(error, writes);
        };
        if let Some(cause) = request.cause_of_abort(&error) {
            return cause;
        }
        let classified = Self::from_code(error, writes);
        *request.last_error.lock() = Some(classified.clone());
        classified
    }

    fn from_code(error: tokio_postgres::Error, writes: bool) -> Self {
        let Some(db) = error.as_db_error() else {
            let lost = error.is_closed()
                || std::error::Error::source(&error).is_some_and(|cause| cause.is::<std::io::Error>());
            return match (lost, writes) {
                (true, true) => Self::UnknownOutcome,
                (true, false) => Self::Unavailable(error.to_string()),
                (false, _) => Self::Internal(format!("{error:?}")),
            };
        };
        let code = db.code();
        let unavailable_codes = [
            SqlState::ADMIN_SHUTDOWN,
            SqlState::CRASH_SHUTDOWN,
            SqlState::CANNOT_CONNECT_NOW,
            SqlState::IDLE_IN_TRANSACTION_SESSION_TIMEOUT,
            SqlState::READ_ONLY_SQL_TRANSACTION,
        ];
        if unavailable_codes.contains(code) || code.code().starts_with("08") {
            return if writes && *code != SqlState::READ_ONLY_SQL_TRANSACTION {
                Self::UnknownOutcome
            } else {
                Self::Unavailable(db.message().to_owned())
            };
        }
        // PostgreSQL resolved a deadlock by rolling back this whole transaction.
        if *code == SqlState::T_R_DEADLOCK_DETECTED {
            return Self::Unavailable(db.message().to_owned());
        }
        if *code == SqlState::LOCK_NOT_AVAILABLE {
            return Self::Unavailable("timed out waiting for another request that changes the same data".into());
        }
        // The cluster moves the primary away from a damaged node.
        if [SqlState::DATA_CORRUPTED, SqlState::INDEX_CORRUPTED].contains(code) {
            return Self::Unavailable(format!("its data is damaged ({})", db.message()));
        }
        if *code == SqlState::TOO_MANY_CONNECTIONS {
            return Self::Unavailable(db.message().to_owned());
        }
        // This happens in a newly bootstrapped cluster, whose first manager creates the schema just after the database,
        // and while the first upgraded node migrates it.
        let missing = [
            SqlState::UNDEFINED_TABLE,
            SqlState::UNDEFINED_COLUMN,
            SqlState::INVALID_SCHEMA_NAME,
        ];
        if missing.contains(code) {
            return Self::Unavailable(format!("its schema is incomplete ({})", db.message()));
        }
        if *code == SqlState::UNIQUE_VIOLATION {
            return Self::Conflict(unique_violation_message(db.detail().unwrap_or_default()));
        }
        if *code == SqlState::FOREIGN_KEY_VIOLATION {
            let referencing_table = db.table().unwrap_or("another resource").replace('_', " ");
            return Self::Conflict(format!(
                "it is in use by {referencing_table}, or its parent no longer exists"
            ));
        }
        // These are a data exception and an exceeded limit. The value, such as a NUL or a key that is too long for its
        // index, can only have come from a client.
        if code.code().starts_with("22") || code.code().starts_with("54") {
            return Self::BadQuery(db.message().to_owned());
        }
        Self::Internal(format!("{} ({})", db.message(), code.code()))
    }

    /// Returns whether a retry may succeed and is safe.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable(_))
    }
}

/// Builds the message for a unique violation, without column names. `detail` has the form
/// `Key (tenant_name, id)=(a, b) already exists.`
fn unique_violation_message(detail: &str) -> String {
    let values = detail
        .split_once(")=(")
        .and_then(|(_, rest)| rest.strip_suffix(") already exists."));
    match values {
        Some(values) => format!("`{values}` already exists"),
        None => "it already exists".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::unique_violation_message;

    #[test]
    fn unique_violation_message_omits_column_names() {
        assert_eq!(
            unique_violation_message("Key (lower(username))=(anna) already exists."),
            "`anna` already exists"
        );
        assert_eq!(
            unique_violation_message("Key (tenant_name, id)=(a, b) already exists."),
            "`a, b` already exists"
        );
        assert_eq!(unique_violation_message("etwas anderes"), "it already exists");
    }
}
