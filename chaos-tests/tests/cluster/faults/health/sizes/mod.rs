//! At ten times the deployments and executions, no job and no console page reads more than twice the buffers
//! (docs/development/costs.md). The jobs come from a real node and the pages from the console's routes and links, so
//! the test covers a new one without a change.

mod pages;

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::thread::JoinHandle;
use std::time::Duration;

use conclave_chaos_tests::{DatabaseClient, Scripted, TestCluster, package_dir, program, wait_for};
use conclave_runtime::{ShutdownTrigger, Tasks};
use serde::Deserialize;
use serde_json::json;

use super::TIMEOUT;
use super::jobs::stop_and_enable_all_jobs;
use pages::Console;

/// This number fills the longest page.
const SMALL: u64 = 500;
const LARGE: u64 = 10 * SMALL;
/// A new session reads the catalog, and a small table has a cheaper plan than an index lookup.
const TOLERATED_BUFFERS: u64 = 40;
/// The test must report this statement, which shows that it can detect growth.
const CONTROL_STATEMENT: &str = "SELECT max(display_name) AS control FROM deployments";
/// Parts of the statements that the trials must include, because their jobs could skip the work.
const EXPECTED_STATEMENTS: [&str; 4] = [
    "directories.last_collection",
    "FROM health.host_changes",
    "FROM overdue_agents o",
    "AS firing_age",
];

#[derive(Debug, Clone, Default, Deserialize)]
struct Cost {
    calls: u64,
    rows: u64,
    buffers: u64,
    statement: String,
}

/// The costs of statements, by their query ID. The text of a statement varies, because PostgreSQL replaces its
/// constants only if it was parsed since the last reset.
type Costs = BTreeMap<String, Cost>;

/// Makes the node start PostgreSQL through a script that loads the extension, for which Conclave has no setting.
async fn enable_statement_statistics(test: &TestCluster) {
    let found = test
        .database(1)
        .run("SELECT setting FROM pg_config WHERE name = 'BINDIR'")
        .await;
    let installed = found.unwrap().remove(0);
    let programs = test.dir().join("postgres-programs");
    std::fs::create_dir(&programs).unwrap();
    for entry in std::fs::read_dir(&installed).unwrap().map(Result::unwrap) {
        if entry.file_name() != "postgres" {
            symlink(entry.path(), programs.join(entry.file_name())).unwrap();
        }
    }
    let options = "-c shared_preload_libraries=pg_stat_statements -c autovacuum=off";
    let script = programs.join("postgres");
    std::fs::write(
        &script,
        format!("#!/bin/sh\nexec {installed}/postgres \"$@\" {options}\n"),
    )
    .unwrap();
    for path in [&programs, &script] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    test.configure(1, &format!("postgres_bin_dir: {}\n", programs.display()));
}

/// A node in this process, whose jobs the test can run.
struct Node {
    task_sets: Vec<Tasks>,
    database: DatabaseClient,
    stop: ShutdownTrigger,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    async fn start(test: &TestCluster, backup_target: &std::path::Path) -> Self {
        test.configure(1, "retention: {executions_days: 90}\n");
        enable_statement_statistics(test).await;
        let config = stop_and_enable_all_jobs(test, backup_target).await;
        let stop = ShutdownTrigger::new();
        let signal = stop.signal();
        let (sender, mut started) = tokio::sync::mpsc::channel(1);
        let run = move || {
            let mut on_start = |sets| sender.try_send(sets).unwrap();
            conclave_node::run_embedded(config, &program(), &signal, &mut on_start).unwrap();
        };
        let thread = std::thread::Builder::new().stack_size(8 << 20).spawn(run).unwrap();
        let node = Self {
            task_sets: started.recv().await.unwrap(),
            database: test.database(1),
            stop,
            thread: Some(thread),
        };
        let api = test.api(1);
        wait_for("the API", TIMEOUT, || async {
            api.try_send("GET /sites", json!(null)).await.ok()
        })
        .await;
        node.sql("CREATE EXTENSION pg_stat_statements").await;
        node
    }

    /// Runs statements that are not counted.
    async fn sql(&self, statements: &str) -> Vec<String> {
        let untracked = format!("SET pg_stat_statements.track = none; {statements}");
        self.database.run(&untracked).await.unwrap()
    }

    /// Returns the costs since the last call. The call is a write, so no cached list survives it.
    async fn take_costs(&self) -> Costs {
        let sql = "SELECT coalesce(json_object_agg(queryid, s), '{}') FROM (
                SELECT queryid, min(query) AS statement, sum(calls) AS calls, sum(rows) AS rows,
                    sum(shared_blks_hit + shared_blks_read) AS buffers
                FROM pg_stat_statements GROUP BY 1) s;
            SELECT pg_stat_statements_reset(), txid_current()";
        serde_json::from_str(&self.sql(sql).await[0]).unwrap()
    }

    async fn run_every_job(&self) {
        for tasks in &self.task_sets {
            for job in tasks.jobs() {
                let round = tokio::time::timeout(TIMEOUT, tasks.run_job_now(job.name)).await;
                assert!(round.is_ok(), "the job {:?} did not finish a round", job.name);
            }
        }
    }

    /// Waits until the revision survives a round of every job.
    async fn wait_until_idle(&self) {
        let revision = "SELECT txid_snapshot_xmax(s) - (SELECT count(*) FROM txid_snapshot_xip(s))
            - (SELECT sum(commits) FROM health.probes) FROM txid_current_snapshot() s";
        let is_stable = || async {
            let before = self.sql(revision).await;
            self.run_every_job().await;
            (self.sql(revision).await == before).then_some(())
        };
        wait_for("a round of all jobs without a new revision", TIMEOUT / 4, is_stable).await;
    }

    /// Adds deployments, and lets the jobs process them.
    async fn grow(&self, from: u64, to: u64) {
        let template = read_sql("grow.sql");
        for first in (from..to).step_by(SMALL as usize) {
            let sql = template.replace("FIRST", &first.to_string());
            self.sql(&sql.replace("LAST", &(first + SMALL - 1).to_string())).await;
        }
        self.database.run("ANALYZE").await.unwrap();
        self.run_every_job().await;
        let is_assessed = || async {
            self.sql("SELECT 1 FROM health.stale_marks LIMIT 1")
                .await
                .is_empty()
                .then_some(())
        };
        wait_for("the assessment of all deployments", TIMEOUT, is_assessed).await;
        self.database.run("VACUUM ANALYZE").await.unwrap();
    }

    /// Returns the costs of a few changes and of the jobs' next rounds, for each of several trials.
    async fn measure_jobs(&self, test: &TestCluster, prefix: &str) -> Vec<Costs> {
        let api = test.api(1);
        let mut trials = Vec::new();
        for trial in 0..3 {
            self.take_costs().await;
            let id = format!("{prefix}-{trial}");
            let scripted = Scripted::create(&api.0, &id).await;
            api.run(&id, "install", json!({})).await;
            scripted.run(&api.0, "date > state").await;
            self.sql(&read_sql("change.sql")).await;
            self.run_every_job().await;
            self.database.run(CONTROL_STATEMENT).await.unwrap();
            trials.push(self.take_costs().await);
        }
        trials
    }

    /// Returns the costs of a page, without the statements of the jobs that run meanwhile.
    async fn measure_page(&self, console: &Console, page: &str, background: &Costs) -> Costs {
        self.take_costs().await;
        console.get(page).await;
        let mut costs = self.take_costs().await;
        costs.retain(|id, _| !background.contains_key(id));
        costs
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop.fire();
        let has_failed = self.thread.take().is_some_and(|thread| thread.join().is_err());
        assert!(!has_failed || std::thread::panicking(), "the node failed");
    }
}

fn read_sql(name: &str) -> String {
    let directory = package_dir().join("tests/cluster/faults/health/sizes");
    std::fs::read_to_string(directory.join(name)).unwrap()
}

fn is_within_limit(small: u64, large: u64) -> bool {
    large <= 2 * small + TOLERATED_BUFFERS
}

fn total_buffers(costs: &Costs) -> u64 {
    costs.values().map(|cost| cost.buffers).sum()
}

/// Jobs poll by the clock, so their number of calls varies. A statement has grown if each call reads more, or if its
/// calls or rows follow the number of deployments.
fn has_grown(small: &Cost, large: &Cost) -> bool {
    let per_call = |cost: &Cost| cost.buffers / cost.calls.max(1);
    let is_repeated = large.calls.max(large.rows) > small.calls.max(small.rows) + LARGE / 2;
    let is_dearer = !is_within_limit(per_call(small), per_call(large));
    !is_within_limit(small.buffers, large.buffers) && (is_repeated || is_dearer)
}

/// Describes the statements that have grown in every trial. A single trial can include the planning of triggers.
fn grown_statements(small: &[Costs], large: &[Costs]) -> Vec<String> {
    let mut grown = Vec::new();
    for (id, cost) in &large[0] {
        let mut earlier = small.iter().rev().filter_map(|trial| trial.get(id));
        let before = earlier.next().cloned().unwrap_or_default();
        let has_grown_in = |trial: &Costs| trial.get(id).is_some_and(|after| has_grown(&before, after));
        if large.iter().all(has_grown_in) {
            let Cost { buffers, calls, .. } = before;
            grown.push(format!(
                "a job's statement grew from {buffers} buffers in {calls} calls to {cost:?}"
            ));
        }
    }
    grown
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `stale_health` cover which changes cause work"]
async fn no_job_or_console_page_reads_twice_the_buffers_at_ten_times_the_size() {
    let test = TestCluster::minimal(1).await;
    let backup_target = tempfile::tempdir().unwrap();
    let node = Node::start(&test, backup_target.path()).await;
    let api = test.api(1);
    Scripted::create(&api.0, "app")
        .await
        .run(&api.0, "echo created > state")
        .await;
    let install = api.run("app", "install", json!({})).await;
    // The generated agents copy this value, so that their settings have the current encryption key.
    api.send("PUT /secrets/ciphertext", json!({"value": "text"})).await;
    let console = Console::log_in(&test).await;

    node.grow(0, SMALL).await;
    let small_jobs = node.measure_jobs(&test, "small").await;
    node.run_every_job().await;
    let background = node.take_costs().await;
    let mut small_pages = BTreeMap::new();
    for page in console.all_pages(install["id"].as_str().unwrap()).await {
        let costs = node.measure_page(&console, &page, &background).await;
        small_pages.insert(page, total_buffers(&costs));
    }
    assert!(
        small_pages["/deployments"] > TOLERATED_BUFFERS,
        "no buffers were counted"
    );

    node.grow(SMALL, LARGE).await;
    let large_jobs = node.measure_jobs(&test, "large").await;
    let mut failures = grown_statements(&small_jobs, &large_jobs);
    let control = failures.iter().position(|failure| failure.contains(CONTROL_STATEMENT));
    failures.remove(control.expect("the growth of the control statement is detected"));
    for part in EXPECTED_STATEMENTS {
        if !large_jobs
            .iter()
            .flat_map(Costs::values)
            .any(|cost| cost.statement.contains(part))
        {
            failures.push(format!("no job ran a statement with {part:?}"));
        }
    }
    for (page, small) in small_pages {
        let mut costs = node.measure_page(&console, &page, &background).await;
        if !is_within_limit(small, total_buffers(&costs)) {
            // A rare job may have run meanwhile. The pause lets the cached totals of lists expire.
            tokio::time::sleep(Duration::from_secs(1)).await;
            costs = node.measure_page(&console, &page, &background).await;
        }
        let large = total_buffers(&costs);
        println!("{small:6} {large:6} {page}");
        if !is_within_limit(small, large) {
            let cost = costs.values().max_by_key(|cost| cost.buffers).unwrap();
            failures.push(format!(
                "the page {page} grew from {small} to {large} buffers, with {cost:?}"
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    console.check_search_results(install["id"].as_str().unwrap()).await;
    node.wait_until_idle().await;
}
