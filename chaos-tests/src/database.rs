//! A database client that connects through a node's proxy. Like an application without a pool, it opens a new
//! connection for each statement.

use std::path::Path;
use std::time::Duration;

use conclave_consensus::identity_dir;
use conclave_net::NodeIdentity;
use conclave_testkit_store::TestDatabase;
use tokio_postgres::{NoTls, SimpleQueryMessage};

/// The proxy's default port.
const PORT: u16 = 5432;
const NOT_CONNECTED: &str = "no connection: ";
/// Timeout for connecting and running the statements. It is longer than the proxy makes a client wait for a primary.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs SQL statements as the database superuser.
#[derive(Debug, Clone)]
pub struct DatabaseClient {
    config: tokio_postgres::Config,
}

impl DatabaseClient {
    /// Creates a client for the node whose data directory is `data_dir`.
    ///
    /// # Panics
    /// If the node has no identity.
    #[must_use]
    pub fn for_node(data_dir: &Path, address: &str) -> Self {
        let identity = NodeIdentity::load(&identity_dir(data_dir)).expect("the node has an identity");
        let mut config = tokio_postgres::Config::new();
        config
            .host(address)
            .port(PORT)
            .user(conclave_postgres::SUPERUSER)
            .password(conclave_postgres::superuser_password(&identity))
            .dbname(conclave_postgres::DATABASE);
        Self { config }
    }

    /// A client that connects directly to the database of in-process nodes.
    pub(crate) fn direct(database: &TestDatabase) -> Self {
        let config = database.connection_string().parse();
        Self {
            config: config.expect("the connection string is invalid"),
        }
    }

    /// Runs statements on a new connection, and returns the first column of all rows.
    ///
    /// # Errors
    /// The error from the server or the proxy. The outcome is then unknown, unless [`was_not_started`] returns `true`.
    pub async fn run(&self, statements: &str) -> Result<Vec<String>, String> {
        let work = async {
            let (client, connection) = self
                .config
                .connect(NoTls)
                .await
                .map_err(|error| format!("{NOT_CONNECTED}{}", format_error(&error)))?;
            let query = async {
                let messages = client
                    .simple_query(statements)
                    .await
                    .map_err(|error| format_error(&error))?;
                let first_column = |message: &SimpleQueryMessage| match message {
                    SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                    _ => None,
                };
                Ok(messages.iter().filter_map(first_column).collect())
            };
            tokio::pin!(query);
            tokio::select! {
                result = &mut query => result,
                // The response may have arrived just before the connection closed, and is then still valid. Otherwise
                // the query fails immediately.
                _ended = connection => query.await,
            }
        };
        tokio::time::timeout(TIMEOUT, work)
            .await
            .unwrap_or_else(|_| Err("the statement timed out".to_owned()))
    }
}

/// Returns whether a failed statement is known not to have started, so that it can be retried on another node. This is
/// the case if the connection failed, or if a node that is shutting down rejected the statement.
#[must_use]
pub fn was_not_started(error: &str) -> bool {
    error.starts_with(NOT_CONNECTED) || error.contains("use another node")
}

fn format_error(error: &tokio_postgres::Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| format!("{error:?}"), ToString::to_string)
}
