//! The manager's role, which owns the manager's database. It is not a superuser, so an attacker who obtains it cannot
//! read files or passwords.

use crate::driver::{Layout, Session};
use crate::scram::set_derived_password_sql;
use crate::{DATABASE, DatabaseError, REPLICATION_USER, USER};
use conclave_types::Credential;

/// Creates the role and makes it the owner of the manager's objects, which belong to the superuser in databases from
/// earlier versions. Each node runs this at startup, serialized by an advisory lock.
const SET_UP_ROLE_SQL: &str = "
    SELECT pg_advisory_xact_lock(7202);
    DO $$
    DECLARE statement text;
    BEGIN
        IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'conclave_manager') THEN
            CREATE ROLE conclave_manager LOGIN;
        END IF;
        FOR statement IN
            SELECT format('ALTER %s %s OWNER TO conclave_manager', kind, name) FROM (
                -- Sequences go with their tables.
                SELECT 'TABLE' AS kind, oid::regclass::text AS name, relowner AS owner, relnamespace AS schema
                    FROM pg_class WHERE relkind IN ('r', 'v')
                UNION ALL SELECT 'ROUTINE', oid::regprocedure::text, proowner, pronamespace FROM pg_proc
                    WHERE oid NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e')) everything
            WHERE schema = 'public'::regnamespace
                AND owner <> (SELECT oid FROM pg_roles WHERE rolname = 'conclave_manager')
        LOOP
            EXECUTE statement;
        END LOOP;
    END $$;
    ALTER DATABASE conclave OWNER TO conclave_manager;";

/// Paths and credentials for setting up the manager's role.
pub(crate) struct ManagerRole {
    pub(crate) layout: Layout,
    pub(crate) superuser_password: Credential,
    pub(crate) password: Credential,
    pub(crate) replication_password: Credential,
}

impl ManagerRole {
    /// Creates or updates the role. It connects to the local server if `is_primary` is true, and to the upstream server
    /// otherwise.
    pub(crate) async fn set_up(&self, is_primary: bool) -> Result<(), DatabaseError> {
        if is_primary {
            let (session, connection_closed) =
                Session::connect(&self.layout, self.superuser_password.expose(), DATABASE).await?;
            self.execute_setup(session, connection_closed).await
        } else {
            let (session, connection_closed) =
                Session::connect_upstream(&self.layout, self.superuser_password.expose(), DATABASE).await?;
            self.execute_setup(session, connection_closed).await
        }
    }

    async fn execute_setup(
        &self,
        superuser: Session,
        connection_closed: impl Future<Output = ()>,
    ) -> Result<(), DatabaseError> {
        let password = set_derived_password_sql(USER, &self.password);
        let replication_password = set_derived_password_sql(REPLICATION_USER, &self.replication_password);
        let login_limits = crate::logins::default_limits_sql();
        let statements = format!("{SET_UP_ROLE_SQL} {login_limits} {password} {replication_password}");
        tokio::select! {
            done = superuser.execute("set up the manager's role", &statements) => done,
            () = connection_closed => Err(DatabaseError::Timeout("setting up the manager's role")),
        }
    }
}
