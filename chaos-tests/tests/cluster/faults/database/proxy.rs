//! The database proxy as PostgreSQL clients see it: standard programs work through it, and a failover only causes a
//! pause.

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use conclave_chaos_tests::drill::DISK_MEBIBYTES;
use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::ledger::DatabaseAccess;
use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{TestCluster, database_only, poll_until, python_program};
use tokio_postgres::error::SqlState;

use super::stale_reads::check_isolated_primary_shows_no_rows;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for an election on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The node whose clients wait at most `SHORT_WAIT` for a primary.
const SHORT_WAIT_NODE: u8 = 3;
const SHORT_WAIT: Duration = Duration::from_secs(4);

/// Runs a PostgreSQL client program through a node's proxy.
fn client(access: &DatabaseAccess, number: u8, program: &str, arguments: &[&str]) -> Output {
    let output = Command::new(program)
        .args(arguments)
        .env("PGHOST", access.address(number))
        .env("PGUSER", access.user())
        .env("PGPASSWORD", access.password())
        .env("PGDATABASE", "postgres")
        .output();
    output.unwrap()
}

fn stdout_of_success(output: &Output) -> String {
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{message}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Finds the primary by querying the servers directly, because a node that was just isolated may still report the old
/// primary.
async fn primary(access: &DatabaseAccess) -> u8 {
    let find_primary = || async {
        for number in 1..=3 {
            let server = access.connect_directly(number).await.ok()?;
            let row = server.query_one("SELECT pg_is_in_recovery()", &[]).await.ok()?;
            if !row.get::<_, bool>(0) {
                return Some(number);
            }
        }
        None
    };
    poll_until(TIMEOUT, find_primary).await.unwrap()
}

/// Waits until an idle connection is closed.
async fn wait_for_close(client: &tokio_postgres::Client) -> Instant {
    let closed = poll_until(ELECTION_TIMEOUT, || async { client.is_closed().then_some(()) }).await;
    assert!(closed.is_some(), "a connection to a deposed primary is still open");
    Instant::now()
}

fn check_client_programs(access: &DatabaseAccess) {
    for number in 1..=3 {
        let output = stdout_of_success(&client(
            access,
            number,
            "psql",
            &[
                "--no-psqlrc",
                "--tuples-only",
                "--no-align",
                "--command=SELECT 6 * 7, pg_is_in_recovery()",
            ],
        ));
        assert_eq!(output.trim(), "42|f");
    }
    stdout_of_success(&client(access, 2, "pgbench", &["--initialize", "--scale=1", "--quiet"]));
    let output = stdout_of_success(&client(access, 3, "pgbench", &["--client=4", "--transactions=25"]));
    assert!(output.contains("100/100"), "{output}");
    let python = python_program("consul-clients", "python");
    let output = stdout_of_success(&client(access, 1, python.to_str().unwrap(), &["-c", PSYCOPG]));
    assert_eq!(output.trim(), "1000");
}

/// The test runs on a different host than the nodes. Checks that remote users must use TLS and cannot use the cluster's
/// internal logins.
fn check_remote_logins_require_tls(test: &TestCluster, access: &DatabaseAccess) {
    let created = test.conclave(1, &["database", "login", "create", "anna"]);
    let created = created.unwrap_or_else(|error| test.fail(&error));
    let psql = |user: &str, password: &str, mode: &str, sql: &str| {
        let output = Command::new("psql")
            .args(["--no-psqlrc", "--tuples-only", "--no-align", "--command", sql])
            .env("PGHOST", access.address(2))
            .env("PGUSER", user)
            .env("PGPASSWORD", password)
            .env("PGDATABASE", conclave_postgres::DATABASE)
            .env("PGSSLMODE", mode)
            .env("PGSSLROOTCERT", test.cluster.ca_file())
            .output();
        output.unwrap()
    };
    let anna = |mode: &str, sql: &str| psql("anna", created["password"].as_str().unwrap(), mode, sql);
    assert_eq!(
        stdout_of_success(&anna("verify-full", "SELECT count(*) FROM deployments")).trim(),
        "0"
    );
    let assert_rejected = |output: &Output, expected_error: &str| {
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && message.contains(expected_error),
            "{message}"
        );
    };
    assert_rejected(&anna("require", "DELETE FROM deployments"), "read-only");
    assert_rejected(&anna("disable", "SELECT 1"), "sslmode=require");
    let superuser_output = psql(conclave_postgres::SUPERUSER, &access.password(), "require", "SELECT 1");
    assert_rejected(&superuser_output, "reserved for the cluster");
    let listed = test.conclave(2, &["database", "login", "list"]).unwrap();
    assert_eq!(
        listed,
        serde_json::json!([{"name": "anna", "writes": false, "connections": 40}])
    );
    test.conclave(3, &["database", "login", "remove", "anna"]).unwrap();
    assert_rejected(&anna("require", "SELECT 1"), "authentication failed");
}

/// Typical psycopg usage: parameters, a server-side cursor, `COPY` in both directions and a rollback.
const PSYCOPG: &str = r"
import psycopg
with psycopg.connect('') as connection:
    connection.execute('CREATE TABLE snakes (n int PRIMARY KEY, name text)')
    with connection.cursor() as cursor:
        with cursor.copy('COPY snakes FROM STDIN') as copy:
            for n in range(1000):
                copy.write_row((n, f'name {n}'))
    connection.commit()
    with connection.cursor(name='at-the-server') as cursor:
        cursor.itersize = 100
        cursor.execute('SELECT n FROM snakes WHERE n < %s ORDER BY n', (500,))
        assert [n for (n,) in cursor] == list(range(500))
    try:
        connection.execute('INSERT INTO snakes VALUES (%s, NULL)', (7,))
    except psycopg.errors.UniqueViolation:
        connection.rollback()
with psycopg.connect('') as connection:
    with connection.cursor().copy('COPY snakes TO STDOUT') as copy:
        print(sum(1 for row in copy.rows()))
";

/// A commit whose wait for the standbys is cancelled is not yet replicated. Checks that no node's proxy reports it to
/// the client as successful.
async fn check_cancelled_commit_is_not_acknowledged(test: &TestCluster, access: &DatabaseAccess) {
    let primary = primary(access).await;
    let others = [primary % 3 + 1, (primary + 1) % 3 + 1];
    let watcher = access.connect_directly(primary).await.unwrap();
    watcher.batch_execute("CREATE TABLE cancelled (n int)").await.unwrap();
    for (n, number) in (0i32..).zip([primary, others[0]]) {
        let client = access.connect_via_proxy(number).await.unwrap();
        let cancel = client.cancel_token();
        let mut frozen = FrozenProcesses::default();
        for other in others {
            frozen.freeze_postgres(test.cluster.postmaster(other).unwrap());
        }
        let interrupted = async {
            let waits = poll_until(ELECTION_TIMEOUT, || async {
                let sql =
                    "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE 'INSERT INTO cancelled%'";
                let waiting = watcher.query(sql, &[]).await.ok()?;
                (waiting.len() == 1).then_some(())
            });
            assert!(waits.await.is_some(), "the commit must wait for a standby");
            cancel.cancel_query(tokio_postgres::NoTls).await.unwrap();
        };
        let row: [&(dyn tokio_postgres::types::ToSql + Sync); 1] = [&n];
        let insert = client.execute("INSERT INTO cancelled VALUES ($1)", &row);
        let (outcome, ()) = tokio::join!(tokio::time::timeout(TIMEOUT, insert), interrupted);
        let outcome = outcome.expect("the cancelled commit must return");
        let error = outcome.expect_err("a commit that only the primary has must fail");
        assert_eq!(error.code(), Some(&SqlState::TRANSACTION_RESOLUTION_UNKNOWN), "{error}");
        frozen.resume();
        wait_all_healthy(test).await;
    }
}

async fn check_failover_only_pauses_clients(test: &TestCluster, hosts: &Hosts, access: &DatabaseAccess) {
    let deposed = primary(access).await;
    let survivor = deposed % 3 + 1;
    let via_deposed = access.connect_via_proxy(deposed).await.unwrap();
    let via_survivor = access.connect_via_proxy(survivor).await.unwrap();
    let isolated_at = Instant::now();
    hosts.isolate(deposed);
    // This connection attempt may come before the failure is detected, during the election of a new primary, or after
    // it.
    let connected = poll_until(TIMEOUT, || async {
        let client = access.connect_via_proxy(survivor).await.ok()?;
        let sql = "CREATE TABLE IF NOT EXISTS waited (n int); INSERT INTO waited VALUES (1)";
        tokio::time::timeout(Duration::from_secs(1), client.batch_execute(sql))
            .await
            .ok()?
            .ok()
    });
    assert!(connected.await.is_some(), "clients must reach the new primary");
    let writable_at = Instant::now();
    let via_survivor = wait_for_close(&via_survivor).await;
    let via_deposed = wait_for_close(&via_deposed).await;
    eprintln!(
        "primary isolated: writes through a survivor after {} ms, its old connection closed after {} ms, \
         at the old primary after {} ms",
        writable_at.duration_since(isolated_at).as_millis(),
        via_survivor.duration_since(isolated_at).as_millis(),
        via_deposed.duration_since(isolated_at).as_millis(),
    );

    // The isolated node reports that it has no quorum, with a message that client libraries display and a code that
    // programs can check.
    let rejected = poll_until(ELECTION_TIMEOUT, || async {
        let started_at = Instant::now();
        let error = access.connect_via_proxy(deposed).await.err()?;
        let message = error.as_db_error()?.message().to_owned();
        let code = error.code().cloned();
        message
            .contains("has no quorum")
            .then_some((code, started_at.elapsed()))
    });
    let (code, elapsed) = rejected
        .await
        .expect("an isolated node must report that it has no quorum");
    assert_eq!(code, Some(SqlState::CANNOT_CONNECT_NOW));
    test.assert_status_matches_writes(&[survivor], &[deposed]).await;
    eprintln!("the isolated node rejected a client after {} ms", elapsed.as_millis());
    let output = client(access, deposed, "psql", &["--no-psqlrc", "--command=SELECT 1"]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("FATAL:  this node has no quorum"), "{message}");
    hosts.heal();
}

/// Shortens the time for which new clients of that node wait for a primary.
async fn shorten_client_wait(test: &TestCluster, number: u8) {
    let file = test.cluster.layout().node(number).config_file();
    let config = std::fs::read_to_string(&file).unwrap();
    // The section already exists, because the proxies listen for other machines.
    let section = "database: {";
    assert!(config.contains(section), "{config}");
    let with_wait = format!("{section}client_wait: {}, ", SHORT_WAIT.as_secs());
    std::fs::write(&file, config.replace(section, &with_wait)).unwrap();
    test.stop(number).await;
    test.cluster.start(number).await.unwrap();
    wait_all_healthy(test).await;
}

async fn wait_all_healthy(test: &TestCluster) {
    for number in 1..=3 {
        let healthy = test.cluster.wait_healthy(number, TIMEOUT).await;
        healthy.unwrap_or_else(|error| test.fail(&error));
    }
}

/// Suspends two of the three PostgreSQL servers. The managers still have a quorum but cannot elect a primary, so the
/// failover never ends. Checks that clients time out.
async fn check_client_wait_times_out(test: &TestCluster, access: &DatabaseAccess) {
    let primary = primary(access).await;
    let mut frozen = FrozenProcesses::default();
    for number in [primary, primary % 3 + 1] {
        frozen.freeze_postgres(test.cluster.postmaster(number).unwrap());
    }
    let rejected = poll_until(TIMEOUT, || async {
        let started_at = Instant::now();
        // Connections that still reached the suspended server are closed without an error message once the failure is
        // detected.
        let result = tokio::time::timeout(TIMEOUT, access.connect_via_proxy(SHORT_WAIT_NODE))
            .await
            .ok()?;
        let code = result.err()?.code().cloned()?;
        Some((code, started_at.elapsed()))
    });
    let (code, elapsed) = rejected
        .await
        .expect("a client must get an error when there is no primary");
    assert_eq!(code, SqlState::CANNOT_CONNECT_NOW);
    eprintln!("no primary: rejected after {} ms", elapsed.as_millis());
    assert!(elapsed >= SHORT_WAIT, "{elapsed:?}");
}

#[test]
fn clients_work_through_the_proxy_and_failover_only_pauses_them() {
    let Some(hosts) = Hosts::new(3) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let test = TestCluster::on_hosts(&hosts, DISK_MEBIBYTES, database_only()).await;
        let access = DatabaseAccess::new(&test.cluster).await;
        shorten_client_wait(&test, SHORT_WAIT_NODE).await;
        check_client_programs(&access);
        check_remote_logins_require_tls(&test, &access);
        check_cancelled_commit_is_not_acknowledged(&test, &access).await;
        check_failover_only_pauses_clients(&test, &hosts, &access).await;
        wait_all_healthy(&test).await;
        check_isolated_primary_shows_no_rows(&test, &hosts, primary(&access).await).await;
        wait_all_healthy(&test).await;
        check_client_wait_times_out(&test, &access).await;
        wait_all_healthy(&test).await;
    });
}
