//! Decides which connections of a pool need a ping or new plans when they are checked out.
//!
//! A generic plan fits the sizes that its tables had. `ANALYZE` invalidates it, but autovacuum can be late by minutes,
//! so the pool also discards its plans when a table has doubled.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use deadpool::managed::Metrics;
use deadpool_postgres::ClientWrapper;
use parking_lot::Mutex;

/// Estimates the rows of each table without locking it. The running count restarts at zero after a failover.
const TABLE_ROWS: &str = "SELECT oid, greatest(reltuples::bigint, pg_stat_get_live_tuples(oid)) FROM pg_class
    WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384";
/// Any plan is fast enough for a table of this size.
const SMALL_TABLE_ROWS: i64 = 500;
/// A pool measures the tables at the short interval if it has had this many checkouts, and otherwise at the long one.
const BUSY_CHECKOUTS: u32 = 50;
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(15);

pub(crate) struct ConnectionChecks(Mutex<State>);

struct State {
    measured_at: Instant,
    checkouts: u32,
    /// The smallest size that each table has had since the plans last expired, by its OID.
    planned_rows: HashMap<u32, i64>,
    plans_expired_at: Option<Instant>,
    statement_abandoned_at: Option<Instant>,
}

impl State {
    /// Counts a checkout, and returns whether it must measure the tables.
    fn count_checkout(&mut self, now: Instant) -> bool {
        self.checkouts = self.checkouts.saturating_add(1);
        let is_busy = self.checkouts >= BUSY_CHECKOUTS;
        let interval = if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
        if now.saturating_duration_since(self.measured_at) < interval {
            return false;
        }
        self.measured_at = now;
        self.checkouts = 0;
        true
    }

    fn record_sizes(&mut self, sizes: HashMap<u32, i64>) {
        let mut has_doubled = false;
        for (table, rows) in &sizes {
            let planned = self.planned_rows.entry(*table).or_default();
            has_doubled |= *rows >= 2 * SMALL_TABLE_ROWS.max(*planned);
            *planned = i64::min(*planned, *rows);
        }
        if has_doubled {
            self.planned_rows = sizes;
            self.plans_expired_at = Some(Instant::now());
        }
    }
}

fn is_after_last_checkout(event: Option<Instant>, connection: &Metrics) -> bool {
    let last_checkout = connection.recycled.unwrap_or(connection.created);
    event.is_some_and(|at| at > last_checkout)
}

impl ConnectionChecks {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(State {
            measured_at: Instant::now(),
            checkouts: 0,
            planned_rows: HashMap::new(),
            plans_expired_at: None,
            statement_abandoned_at: None,
        }))
    }

    pub(crate) fn record_abandoned_statement(&self) {
        self.0.lock().statement_abandoned_at = Some(Instant::now());
    }

    /// Returns whether a connection may still be running a statement of its previous user.
    pub(crate) fn may_be_blocked(&self, connection: &Metrics) -> bool {
        is_after_last_checkout(self.0.lock().statement_abandoned_at, connection)
    }

    pub(crate) fn has_outdated_plans(&self, connection: &Metrics) -> bool {
        is_after_last_checkout(self.0.lock().plans_expired_at, connection)
    }

    pub(crate) async fn measure_tables_if_due(&self, client: &ClientWrapper) -> Result<(), tokio_postgres::Error> {
        let is_due = self.0.lock().count_checkout(Instant::now());
        if is_due {
            let rows = client.query_typed(TABLE_ROWS, &[]).await?;
            let sizes = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
            self.0.lock().record_sizes(sizes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use conclave_testkit::TestPostgres;

    use super::*;
    use crate::connection::connection_manager::Object;
    use crate::users::authority::Bookkeeping;
    use crate::{Store, StoreOptions};

    fn store_with_one_connection(server: &TestPostgres) -> Store {
        let options = StoreOptions {
            host: "127.0.0.1".into(),
            port: server.port,
            user: TestPostgres::USER.into(),
            password: TestPostgres::PASSWORD.into(),
            database: TestPostgres::DATABASE.into(),
            connections: 1,
            timeout: Duration::from_secs(60),
            pause: tokio::sync::watch::channel(false).1,
        };
        Store::open(&options).unwrap()
    }

    #[tokio::test]
    async fn generic_plans_expire_only_after_a_table_has_doubled() {
        let server = TestPostgres::start().await;
        let store = store_with_one_connection(&server);
        // The planner evaluates an immutable function, so its result shows when the plan was made.
        let setup = "CREATE TABLE numbers (n integer) WITH (autovacuum_enabled = off);
            CREATE FUNCTION planned_at() RETURNS text IMMUTABLE LANGUAGE plpgsql
            AS 'BEGIN RETURN clock_timestamp(); END'";
        store.pooled_client().await.unwrap().batch_execute(setup).await.unwrap();
        let planned_after_adding = async |rows: u32| -> String {
            let client = store.pooled_client().await.unwrap();
            let grow =
                format!("INSERT INTO numbers SELECT generate_series(1, {rows}); SELECT pg_stat_force_next_flush()");
            client.batch_execute(&grow).await.unwrap();
            Object::pool(&client).unwrap().manager().checks.0.lock().measured_at -= IDLE_INTERVAL;
            drop(client);
            let client = store.client().await.unwrap();
            client.read_uncached("SELECT", &[]).await.unwrap();
            let row = client.read_one("SELECT planned_at(), $1::text", &[&"key"]).await;
            row.unwrap().get(0)
        };
        let first = planned_after_adding(2000).await;
        assert_eq!(planned_after_adding(1900).await, first);
        assert_ne!(planned_after_adding(100).await, first);
    }

    #[tokio::test]
    async fn connection_with_an_abandoned_statement_is_replaced() {
        let server = TestPostgres::start().await;
        let store = store_with_one_connection(&server);
        let client = store.writer(&Bookkeeping).await.unwrap();
        let sleep = "SELECT pg_sleep($1)";
        client.execute(sleep, &[&0.0_f64]).await.unwrap();
        let blocked = client.execute(sleep, &[&3600.0_f64]);
        assert!(tokio::time::timeout(Duration::from_secs(1), blocked).await.is_err());
        drop(client);
        store.client().await.unwrap().read_one("SELECT", &[]).await.unwrap();
    }
}
