//! The manager's role, which owns its database. It is no superuser: whoever got hold of it reads no files and no passwords.

use crate::driver::{Layout, Session};
use crate::{DATABASE, DatabaseError};

/// Makes the role, and gives it what belongs to the manager: in databases of earlier versions all is the superuser's. Nodes do this one after the
/// other, each at its start, also while the primary is still a node of an earlier version.
const ADMIT: &str = "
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
            WHERE schema = 'public'::regnamespace AND owner <> (SELECT oid FROM pg_roles WHERE rolname = 'conclave_manager')
        LOOP
            EXECUTE statement;
        END LOOP;
    END $$;
    ALTER DATABASE conclave OWNER TO conclave_manager;";

/// What is needed to make it.
pub(crate) struct ManagerRole {
    pub(crate) layout: Layout,
    pub(crate) superuser_password: String,
    pub(crate) password: String,
}

impl ManagerRole {
    /// `is_here`: whether this node's server is the primary. If not, it is the one that feeds it.
    pub(crate) async fn admit(&self, is_here: bool) -> Result<(), DatabaseError> {
        if is_here {
            let (session, ended) = Session::connect(&self.layout, &self.superuser_password, DATABASE).await?;
            self.ask(session, ended).await
        } else {
            let (session, ended) = Session::connect_upstream(&self.layout, &self.superuser_password, DATABASE).await?;
            self.ask(session, ended).await
        }
    }

    async fn ask(&self, superuser: Session, ended: impl Future<Output = ()>) -> Result<(), DatabaseError> {
        let password = self.password.replace('\'', "''");
        let statements = format!("{ADMIT} ALTER ROLE conclave_manager PASSWORD '{password}';");
        tokio::select! {
            done = superuser.execute("set up the manager's role", &statements) => done,
            () = ended => Err(DatabaseError::Timeout("setting up the manager's role")),
        }
    }
}
