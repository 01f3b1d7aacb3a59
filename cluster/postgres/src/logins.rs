//! Database logins for people. These logins can read the manager's data and may connect from other machines.

use conclave_net::NodeIdentity;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use crate::{DATABASE, DatabaseError, SUPERUSER, superuser_password};

/// PostgreSQL truncates longer names.
const MAX_NAME_BYTES: usize = 63;
/// PostgreSQL's predefined roles, available since version 14.
const READERS: &str = "pg_read_all_data";
const WRITERS: &str = "pg_write_all_data";
/// The number of sessions that a login may have, unless it is created with another limit.
pub const DEFAULT_LOGIN_CONNECTIONS: u16 = 40;

/// Returns the statement that gives the default limits to every login that has none. A login that forgets a transaction
/// or queues for a lock would otherwise block the managers.
pub(crate) fn default_limits_sql() -> String {
    format!(
        "DO $$
        DECLARE login name;
        BEGIN
            FOR login IN SELECT rolname FROM pg_roles
                WHERE rolcanlogin AND NOT rolsuper AND rolconnlimit = -1 AND pg_has_role(oid, '{READERS}', 'MEMBER')
            LOOP
                EXECUTE format('ALTER ROLE %I CONNECTION LIMIT {DEFAULT_LOGIN_CONNECTIONS}', login);
                EXECUTE format('ALTER ROLE %I SET idle_in_transaction_session_timeout = %L', login, '60s');
                EXECUTE format('ALTER ROLE %I SET lock_timeout = %L', login, '10s');
            END LOOP;
        END $$;"
    )
}

/// Creates and removes logins through the local proxy.
pub struct Logins(Client);

/// A database login for a person.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Login {
    pub name: String,
    /// Whether the login also has write access.
    pub writes: bool,
    /// The maximum number of sessions, or `None` if there is no limit.
    pub connections: Option<u16>,
}

impl Logins {
    /// Connects as the superuser to the proxy at `host` and `port`.
    ///
    /// # Errors
    /// Fails if the database is unreachable.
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

    /// Returns all logins.
    ///
    /// # Errors
    /// Fails if the query fails.
    pub async fn list(&self) -> Result<Vec<Login>, DatabaseError> {
        let sql = "SELECT rolname, pg_has_role(oid, $2, 'MEMBER'), rolconnlimit FROM pg_roles
            WHERE rolcanlogin AND NOT rolsuper AND pg_has_role(oid, $1, 'MEMBER') ORDER BY rolname";
        let rows = self.0.query(sql, &[&READERS, &WRITERS]).await;
        let rows = rows.map_err(DatabaseError::query("list the logins"))?;
        let login = |row: &tokio_postgres::Row| Login {
            name: row.get(0),
            writes: row.get(1),
            connections: u16::try_from(row.get::<_, i32>(2)).ok(),
        };
        Ok(rows.iter().map(login).collect())
    }

    /// Creates a login with the given password. Returns `false` if the same login exists, which keeps its password.
    ///
    /// # Errors
    /// Fails if the name is invalid, or belongs to a role with other rights or limits.
    pub async fn create(&self, login: &Login, password: &str) -> Result<bool, DatabaseError> {
        let name = &login.name;
        let reserved = ["conclave", "pg_"].iter().any(|prefix| name.starts_with(prefix));
        let is_allowed = |letter: u8| matches!(letter, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'.');
        if reserved || name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(is_allowed) {
            return Err(DatabaseError::Unexpected(format!(
                "{name:?} is not a valid login name: use up to {MAX_NAME_BYTES} of a-z, 0-9, `_`, `-` and `.`, and \
                 do not begin with `conclave` or `pg_`"
            )));
        }
        let (roles, read_only) = if login.writes {
            (format!("{READERS}, {WRITERS}"), "off")
        } else {
            (READERS.to_owned(), "on")
        };
        let password = password.replace('\'', "''");
        let default_limits = default_limits_sql();
        let connections = login.connections.unwrap_or(DEFAULT_LOGIN_CONNECTIONS);
        let statements = format!(
            "CREATE ROLE \"{name}\" LOGIN PASSWORD '{password}' IN ROLE {roles};
             {default_limits}
             ALTER ROLE \"{name}\" CONNECTION LIMIT {connections};
             ALTER ROLE \"{name}\" SET default_transaction_read_only = {read_only}"
        );
        let created = self.exclusively(self.0.batch_execute(&statements)).await?;
        match created {
            Err(error) if error.code() == Some(&SqlState::DUPLICATE_OBJECT) => {
                if self.list().await?.contains(login) {
                    return Ok(false);
                }
                Err(DatabaseError::Unexpected(format!(
                    "the login {name:?} already exists with other options; to replace it, first run `conclave \
                     database login remove {name}`"
                )))
            }
            created => created.map(|()| true).map_err(DatabaseError::query("create the login")),
        }
    }

    /// Removes a login and terminates its connections. Returns `false` if there is no login with that name.
    ///
    /// # Errors
    /// Fails if a statement fails.
    pub async fn remove(&self, name: &str) -> Result<bool, DatabaseError> {
        self.exclusively(self.drop_login(name)).await?
    }

    /// Runs a change while no other command changes logins. PostgreSQL does not queue concurrent changes of one role,
    /// but fails them with errors about its catalog.
    async fn exclusively<T>(&self, change: impl Future<Output = T>) -> Result<T, DatabaseError> {
        let lock = "SELECT pg_advisory_lock(hashtext('conclave logins'))";
        let locked = self.0.batch_execute(lock).await;
        locked.map_err(DatabaseError::query("wait for other changes of logins"))?;
        let result = change.await;
        let unlocked = self.0.batch_execute("SELECT pg_advisory_unlock_all()").await;
        unlocked.map_err(DatabaseError::query("finish the change of logins"))?;
        Ok(result)
    }

    async fn drop_login(&self, name: &str) -> Result<bool, DatabaseError> {
        // Unlike `list`, this also finds the login that an interrupted removal has locked.
        let sql = "SELECT 1 FROM pg_roles WHERE rolname = $1 AND NOT rolsuper AND rolname !~ '^(pg_|conclave)'
            AND pg_has_role(oid, $2, 'MEMBER')";
        let found = self.0.query_opt(sql, &[&name, &READERS]).await;
        if found.map_err(DatabaseError::query("find the login"))?.is_none() {
            return Ok(false);
        }
        let quoted = name.replace('"', "\"\"");
        let lock = format!("ALTER ROLE \"{quoted}\" NOLOGIN");
        let locked = self.0.batch_execute(&lock).await;
        locked.map_err(DatabaseError::query("lock the login"))?;
        let terminate = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = $1";
        let terminated = self.0.execute(terminate, &[&name]).await;
        terminated.map_err(DatabaseError::query("close the login's connections"))?;
        let removed = self.0.batch_execute(&format!("DROP ROLE \"{quoted}\"")).await;
        removed.map(|()| true).map_err(DatabaseError::query("remove the login"))
    }
}
