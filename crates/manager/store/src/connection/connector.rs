//! The login and the settings that every session of the store uses, whatever the server's defaults are.

use std::path::PathBuf;

use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::tls::NoTlsStream;
use tokio_postgres::{Client, Config, Connection, NoTls, Socket};

use crate::StoreError;

/// The settings that decide how values are parsed and printed, and what a statement means.
const FORMAT_SETTINGS: &str = "SET TimeZone = 'UTC'; SET DateStyle = 'ISO, MDY'; SET IntervalStyle = postgres;
    SET extra_float_digits = 1; SET bytea_output = hex; SET standard_conforming_strings = on; SET array_nulls = on;
    SET default_transaction_isolation = 'read committed'";
/// A managed database always uses `public`, so a failover needs no search of the catalog.
const MANAGED_SEARCH_PATH: &str = "SET search_path = public";
/// Selects the schema that has the manager's tables, or the role's default schema in a new database. The schema of
/// `pg_trgm` follows, because migrations use its operator class.
const EXTERNAL_SEARCH_PATH: &str = "SELECT set_config('search_path', concat_ws(', ',
    quote_ident(coalesce(
        (SELECT n.nspname FROM pg_class t
            JOIN pg_class h ON h.relnamespace = t.relnamespace AND h.relname = 'refinery_schema_history'
            JOIN pg_namespace n ON n.oid = t.relnamespace
            WHERE t.relname = 'node_instances'
            ORDER BY array_position(current_schemas(false), n.nspname), t.oid LIMIT 1),
        (SELECT nspname FROM pg_namespace
            JOIN unnest(current_schemas(false) || current_user) WITH ORDINALITY AS path(nspname, place) USING (nspname)
            WHERE nspname !~ '^pg_' AND has_schema_privilege(oid, 'CREATE') ORDER BY place LIMIT 1),
        'public')),
    (SELECT extnamespace::regnamespace FROM pg_extension WHERE extname = 'pg_trgm')), false)";

/// Returns the first statements of a session with an external database.
pub(crate) fn external_session_settings() -> String {
    format!("{FORMAT_SETTINGS}; {EXTERNAL_SEARCH_PATH}")
}

/// Describes an error with its cause, which the library's own text omits.
pub(crate) fn describe_error(error: &tokio_postgres::Error) -> String {
    if let Some(response) = error.as_db_error() {
        return response.message().to_owned();
    }
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// Opens the store's connections.
#[derive(Clone)]
pub(crate) struct Connector {
    config: Config,
    /// The password file of an external database.
    password_file: Option<PathBuf>,
}

impl From<Config> for Connector {
    fn from(config: Config) -> Self {
        Self {
            config,
            password_file: None,
        }
    }
}

impl Connector {
    pub(crate) fn for_external_database(&self, password_file: PathBuf) -> Self {
        let mut config = self.config.clone();
        // After a switchover, the address can lead to a standby for some connections and to the primary for others.
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        Self {
            config,
            password_file: Some(password_file),
        }
    }

    /// Returns the login with the current password, or the reason why the password cannot be read.
    pub(crate) async fn current_config(&self) -> Result<Config, String> {
        let mut config = self.config.clone();
        if let Some(file) = &self.password_file {
            let text = tokio::fs::read_to_string(file).await;
            let text = text.map_err(|error| format!("failed to read external_database.password_file: {error}"))?;
            config.password(text.trim());
        }
        Ok(config)
    }

    /// Returns the statements that a new session must run first.
    pub(crate) fn session_settings(&self) -> String {
        match self.password_file {
            Some(_) => external_session_settings(),
            None => format!("{FORMAT_SETTINGS}; {MANAGED_SEARCH_PATH}"),
        }
    }

    /// Opens and configures a session outside the pools. The caller must poll the connection.
    pub(crate) async fn connect(&self) -> Result<(Client, Connection<Socket, NoTlsStream>), StoreError> {
        let config = self.current_config().await.map_err(StoreError::Unavailable)?;
        let connected = config.connect(NoTls).await;
        let (client, mut connection) = connected.map_err(|error| StoreError::Unavailable(describe_error(&error)))?;
        let settings = self.session_settings();
        tokio::select! {
            configured = client.batch_execute(&settings) => configured.map_err(StoreError::from_read)?,
            _ = &mut connection => return Err(StoreError::Unavailable("the connection was closed".into())),
        }
        Ok((client, connection))
    }
}
