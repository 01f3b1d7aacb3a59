//! A deployment's directories behave like one local disk through drains, hangs and the loss of a machine.

use std::time::Duration;

use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{Scripted, TestCluster, wait_for};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(120);

/// `second` starts after `gate` has ended, while `first` is still running.
const BLUEPRINT: &str = "
node_templates:
  first:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle: {create: {implementation: first.sh, executor: central_deployment_agent}}
  second:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: gate.sh, executor: central_deployment_agent}
        start: {implementation: second.sh, executor: central_deployment_agent}
        stop: {implementation: check.sh, executor: central_deployment_agent, max_retries: 0}
";

/// The first attempt writes to SQLite and to a log without a break. The second one checks that they agree.
const BUSY_DATABASE: &str = r#"/usr/bin/python3 - <<'END'
import itertools, os, sqlite3, time
is_repeated = os.path.exists('busy')
database = sqlite3.connect('state.db', isolation_level=None)
if is_repeated:
    assert database.execute('PRAGMA integrity_check').fetchall() == [('ok',)]
    rows, = database.execute('SELECT count(*) FROM items').fetchone()
    lines = len(open('log').readlines())
    assert lines >= 100 and rows - lines in (0, 1), (rows, lines)
    raise SystemExit
database.executescript('PRAGMA journal_mode = wal; PRAGMA wal_autocheckpoint = 20; CREATE TABLE items (value UNIQUE)')
for number in itertools.count():
    database.execute('INSERT INTO items VALUES (randomblob(200))')
    with open('log', 'a') as log:
        print(number, file=log)
    if number == 100:
        open('busy', 'w').close()
    time.sleep(0.002)
END"#;

/// Returns a shell command that records its node, for [`recorded_node`].
fn record_node(test: &TestCluster, name: &str) -> String {
    format!("echo $0 | grep -o '/node./' > {}", test.dir().join(name).display())
}

async fn recorded_node(test: &TestCluster, name: &str) -> u8 {
    let read = || async {
        std::fs::read_to_string(test.dir().join(name))
            .ok()?
            .get(5..6)?
            .parse()
            .ok()
    };
    wait_for("the start of a script", TIMEOUT, read).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the operation simulation covers which node holds the directories"]
async fn parallel_operations_share_their_directory_after_a_drain() {
    let test = TestCluster::minimal(3).await;
    let api = test.api(1);
    let append = "for line in $(seq 10); do flock lines sh -c 'echo >> lines'; done";
    let open = test.dir().join("open");
    let first = format!(
        "#!/bin/sh -e\nmkfifo pipe; {}; read word < pipe; {append}",
        record_node(&test, "first")
    );
    let gate = format!("#!/bin/sh\nuntil [ -e {} ]; do sleep 0.1; done", open.display());
    let second = format!("#!/bin/sh -e\n[ -p pipe ]; echo go > pipe; {append}");
    let check = "#!/bin/sh\n[ $(wc -l < lines) = 20 ]";
    let scripts = [
        ("first.sh", &*first),
        ("gate.sh", &gate),
        ("second.sh", &second),
        ("check.sh", check),
    ];
    api.deploy("shared", BLUEPRINT, &scripts).await;
    let install = api.start("shared", "install", json!({})).await;
    let holder = format!("node{}", recorded_node(&test, "first").await);
    test.conclave(1, &["cluster", "drain", &holder, "--timeout", "1"])
        .unwrap_err();
    wait_for("the new owner", TIMEOUT, || async {
        let events = api.try_send("GET /events", json!(null)).await.ok()?;
        events.to_string().contains("Resuming 'install'").then_some(())
    })
    .await;
    std::fs::write(open, "").unwrap();
    api.succeed(&install["id"]).await;
    test.conclave(1, &["cluster", "drain", &holder]).unwrap();
    api.run("shared", "uninstall", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_database_is_consistent_after_its_machine_is_lost() {
    let test = TestCluster::minimal(3).await;
    let stack = Scripted::create(&test.client(1), "stack").await;
    let script = format!("{}\n{BUSY_DATABASE}", record_node(&test, "first"));
    let execution = stack.start(&test.client(1), &script).await;
    let first = recorded_node(&test, "first").await;
    let other = first % 3 + 1;
    test.wait_for_stored_file(other, "stack", "busy").await;
    test.cluster.kill(first);
    let run = Scripted::finish(&test.client(other), &execution).await;
    assert!(run.succeeded && run.node != first, "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_hangs_inside_a_transaction_loses_its_locks() {
    let test = TestCluster::minimal(3).await;
    let stack = Scripted::create(&test.client(1), "stack").await;
    let primary = test.conclave(1, &["status"]).unwrap()["database"]["primary"]
        .as_u64()
        .unwrap() as u8;
    let hung = primary % 3 + 1;
    let database = test.database(primary);
    let gate = "CREATE TABLE opened ();
        CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
            'BEGIN WHILE NOT EXISTS (SELECT FROM opened) LOOP PERFORM pg_sleep(0.1); END LOOP; RETURN NEW; END';
        CREATE TRIGGER gate BEFORE INSERT ON directories.versions FOR EACH ROW EXECUTE FUNCTION gate()";
    database.run(gate).await.unwrap();
    let client = test.client(hung);
    let upload = client.call(
        "PUT",
        "/resources/deployments/default_tenant/stack/file",
        "text".into(),
        TIMEOUT,
    );
    let waiting = wait_for("the upload's transaction", TIMEOUT, || async {
        let sleeping = database
            .run("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
            .await;
        sleeping.unwrap().pop()
    });
    tokio::select! {
        _ = upload => panic!("the upload did not wait"),
        _ = waiting => {}
    }
    let mut frozen = FrozenProcesses::default();
    frozen.freeze(test.cluster.manager(hung).unwrap());
    database.run("INSERT INTO opened DEFAULT VALUES").await.unwrap();
    stack.run(&test.client(primary), "touch state").await;
}
