//! Logins of people: they read what the manager holds, and may come from other machines.

use conclave_net::NodeIdentity;
use tokio_postgres::{Client, NoTls};

use crate::{DATABASE, DatabaseError, SUPERUSER, superuser_password};

/// PostgreSQL cuts longer names off.
const NAME_BYTES_MAX: usize = 63;
/// PostgreSQL's own roles, which exist since version 14.
const READERS: &str = "pg_read_all_data";
const WRITERS: &str = "pg_write_all_data";

/// Makes and removes them, through the proxy of this machine.
pub struct Logins(Client);

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Login {
    /// Its name.
    pub name: String,
    /// Whether it may change what it reads.
    pub writes: bool,
}

impl Logins {
    /// `host` and `port` are the proxy's.
    ///
    /// # Errors
    /// When the database cannot be reached.
    pub async fn open(identity: &NodeIdentity, host: &str, port: u16) -> Result<Self, DatabaseError> {
        let mut config = tokio_postgres::Config::new();
        config
            .host(host)
            .port(port)
            .user(SUPERUSER)
            .password(superuser_password(identity))
            .dbname(DATABASE);
        let (client, connection) = config.connect(NoTls).await.map_err(DatabaseError::query("log in"))?;
        conclave_runtime::Tasks::new("database logins").spawn("connection", async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "the connection to the database was lost");
            }
        });
        Ok(Self(client))
    }

    /// All of them.
    ///
    /// # Errors
    /// What the database says.
    pub async fn list(&self) -> Result<Vec<Login>, DatabaseError> {
        let sql = "SELECT rolname, pg_has_role(oid, $2, 'MEMBER') FROM pg_roles
            WHERE rolcanlogin AND NOT rolsuper AND pg_has_role(oid, $1, 'MEMBER') ORDER BY rolname";
        let rows = self.0.query(sql, &[&READERS, &WRITERS]).await;
        let rows = rows.map_err(DatabaseError::query("list the logins"))?;
        let login = |row: &tokio_postgres::Row| Login {
            name: row.get(0),
            writes: row.get(1),
        };
        Ok(rows.iter().map(login).collect())
    }

    /// Makes one with this password.
    ///
    /// # Errors
    /// When the name is taken or cannot be one.
    pub async fn create(&self, login: &Login, password: &str) -> Result<(), DatabaseError> {
        let name = &login.name;
        let reserved = ["conclave", "pg_"].iter().any(|prefix| name.starts_with(prefix));
        let known = |letter: u8| matches!(letter, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'.');
        if reserved || name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(known) {
            return Err(DatabaseError::Unexpected(format!(
                "{name:?} is not a valid login name: use up to {NAME_BYTES_MAX} of a-z, 0-9, `_`, `-` and `.`, and \
                 do not begin with `conclave` or `pg_`"
            )));
        }
        let (roles, read_only) = if login.writes {
            (format!("{READERS}, {WRITERS}"), "off")
        } else {
            (READERS.to_owned(), "on")
        };
        let password = password.replace('\'', "''");
        let statements = format!(
            "CREATE ROLE \"{name}\" LOGIN PASSWORD '{password}' IN ROLE {roles};
             ALTER ROLE \"{name}\" SET default_transaction_read_only = {read_only}"
        );
        let made = self.0.batch_execute(&statements).await;
        made.map_err(DatabaseError::query("create the login"))
    }

    /// Removes one, and ends its connections.
    ///
    /// # Errors
    /// When there is none of that name.
    pub async fn remove(&self, name: &str) -> Result<(), DatabaseError> {
        if self.list().await?.iter().all(|login| login.name != name) {
            return Err(DatabaseError::Unexpected(format!("there is no login {name:?}")));
        }
        let quoted = name.replace('"', "\"\"");
        let lock = format!("ALTER ROLE \"{quoted}\" NOLOGIN");
        let locked = self.0.batch_execute(&lock).await;
        locked.map_err(DatabaseError::query("lock the login"))?;
        let end = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = $1";
        let ended = self.0.execute(end, &[&name]).await;
        ended.map_err(DatabaseError::query("close the login's connections"))?;
        let removed = self.0.batch_execute(&format!("DROP ROLE \"{quoted}\"")).await;
        removed.map_err(DatabaseError::query("remove the login"))
    }
}
