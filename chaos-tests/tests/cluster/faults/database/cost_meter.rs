//! Counts the statements in the primary's log and the commits in its WAL.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use conclave_chaos_tests::ledger::{DatabaseAccess, open};
use conclave_chaos_tests::{TestCluster, wait_for};
use tokio_postgres::Client;

const TIMEOUT: Duration = Duration::from_secs(300);
/// Statements are grouped by this many characters.
const TEXT_LENGTH: usize = 160;

pub(super) struct Cost {
    /// The number of calls of each statement.
    calls: BTreeMap<String, f64>,
    pub(super) commits: f64,
    /// The length of the measurement. It only scales the idle rate, and is never compared with a limit.
    pub(super) seconds: f64,
}

impl Cost {
    pub(super) fn statements(&self) -> f64 {
        self.calls.values().sum()
    }

    /// Subtracts what an idle cluster does in the same time.
    pub(super) fn without(mut self, idle: &Self) -> Self {
        let share = self.seconds / idle.seconds;
        for (text, calls) in &idle.calls {
            *self.calls.entry(text.clone()).or_default() -= calls * share;
        }
        self.commits -= idle.commits * share;
        self
    }

    /// Lists the statements of one of `units`, most frequent first.
    pub(super) fn describe(&self, units: f64) -> String {
        let mut calls: Vec<_> = self.calls.iter().filter(|(_, calls)| **calls >= 1.0).collect();
        calls.sort_by(|left, right| right.1.total_cmp(left.1));
        let line = |(text, calls): (&String, &f64)| format!("{:8.3} {text}\n", calls / units);
        calls.into_iter().map(line).collect()
    }
}

/// Returns the statement that a log entry reports as executed. Preparing and binding do not count.
fn executed_statement(entry: &str) -> Option<String> {
    let (_, message) = entry.split_once("LOG:  duration: ")?;
    let (_, message) = message.split_once(" ms  ")?;
    let (step, sql) = message.split_once(':')?;
    if step != "statement" && !step.starts_with("execute") {
        return None;
    }
    let text = sql.split_whitespace().collect::<Vec<_>>().join(" ");
    // A commit marker contains its ID.
    let text = text.split("VALUES ('").next()?;
    Some(text.chars().take(TEXT_LENGTH).collect())
}

pub(super) struct CostMeter {
    /// The statements of this session are not logged.
    client: Client,
    log: PathBuf,
}

impl CostMeter {
    pub(super) async fn attach(test: &TestCluster) -> Self {
        let primary = test.wait_for_recovery(1).await;
        let mut config = DatabaseAccess::new(&test.cluster).await.direct_config(primary);
        let client = open(config.dbname("conclave")).await.unwrap();
        for statement in [
            "SET log_min_duration_statement = -1",
            "CREATE EXTENSION pg_walinspect",
            // Autovacuum would charge one unit for the previous one.
            "ALTER SYSTEM SET autovacuum = off",
            "ALTER SYSTEM SET log_min_duration_statement = 0",
            "ALTER SYSTEM SET log_parameter_max_length = 0",
            "SELECT pg_reload_conf()",
        ] {
            client.batch_execute(statement).await.expect(statement);
        }
        let log = test.cluster.node(primary).data_dir.join("postgres/postgres.log");
        Self { client, log }
    }

    /// Waits until all executions have succeeded. Polling the REST API would add to the counts on a slow machine.
    pub(super) async fn wait_for_executions(&self) {
        let sql = "SELECT status, error FROM executions WHERE status <> 'terminated'";
        let have_ended = || async {
            let rows = self.client.query(sql, &[]).await.unwrap();
            for row in &rows {
                let error: Option<&str> = row.get("error");
                assert_ne!(row.get::<_, &str>("status"), "failed", "{error:?}");
            }
            rows.is_empty().then_some(())
        };
        wait_for("the end of the executions", TIMEOUT, have_ended).await;
    }

    async fn wal_position(&self) -> String {
        let row = self
            .client
            .query_one("SELECT pg_current_wal_flush_lsn()::text", &[])
            .await;
        row.unwrap().get(0)
    }

    pub(super) async fn measure(&self, work: impl Future<Output = ()>) -> Cost {
        let first_position = self.wal_position().await;
        let mut log = File::open(&self.log).unwrap();
        log.seek(SeekFrom::End(0)).unwrap();
        let started = Instant::now();
        work.await;
        let mut logged = Vec::new();
        log.read_to_end(&mut logged).unwrap();
        let seconds = started.elapsed().as_secs_f64();

        let count_commits = "SELECT count(*)::float8
            FROM pg_get_wal_records_info($1::text::pg_lsn, pg_current_wal_flush_lsn()) WHERE record_type = 'COMMIT'";
        let commits = self
            .client
            .query_one(count_commits, &[&first_position])
            .await
            .unwrap()
            .get(0);
        let mut calls = BTreeMap::<String, f64>::new();
        let entries = String::from_utf8_lossy(&logged).replace("\n\t", " ");
        for text in entries.lines().filter_map(executed_statement) {
            *calls.entry(text).or_default() += 1.0;
        }
        assert!(!calls.is_empty(), "the primary has logged no statements");
        Cost {
            calls,
            commits,
            seconds,
        }
    }
}
