//! A cluster that was restored from another cluster's backups, or that has lost its claim, starts nothing.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use conclave_backup::{BackupRepository, BackupTarget};
use conclave_chaos_tests::{Quiet, Scripted, TestCluster, call, wait_for};
use conclave_runtime::Tasks;
use serde_json::{Value, json};

use super::{
    BackupDir, TIMEOUT, assert_fails, files_below, run, start, wait_for_causes, wait_for_condition,
    wait_for_recovery_point, wipe,
};
use crate::faults::health::jobs::has_no_failing_job;

/// The name under which the lost machine's disk is kept.
const ORIGINAL_DATA_DIR: &str = "original";
const SUPERSEDED: [&str; 1] = ["cluster_unclaimed cluster/restore"];

/// Starts a webhook receiver. Returns its URL and the number of its requests.
async fn start_receiver() -> (String, Arc<AtomicUsize>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let count = async move || _ = counter.fetch_add(1, Ordering::Relaxed);
    let router = axum::Router::new().fallback(count);
    Tasks::new("test").spawn("receiver", async move { axum::serve(listener, router).await });
    (url, requests)
}

/// A cluster with every kind of work that starts automatically.
struct Production {
    test: TestCluster,
    backups: BackupDir,
    webhook_requests: Arc<AtomicUsize>,
    /// Executions that are running, each in its own deployment.
    running: [String; 3],
    queued: Value,
}

impl Production {
    async fn start() -> Self {
        let backups = BackupDir::new();
        let (url, webhook_requests) = start_receiver().await;
        let hooks_file = backups.0.path().join("hooks.conf");
        std::fs::write(&hooks_file, "").unwrap();
        let mut config = backups.config(json!({}));
        let webhook = json!({"url": url, "secret_file": backups.passphrase_file()});
        config.insert("status_api".into(), json!({"webhooks": [webhook]}));
        config.insert("workflows".into(), json!({"hooks_file": hooks_file}));
        let test = TestCluster::one_with(config).await;
        run(&test, 1, &["backup", "create"]);

        let api = test.api(1);
        let dir = test.dir().display();
        let mut running = Vec::new();
        for name in ["claimed", "released", "cancelled"] {
            let deployment = Scripted::create(&api.0, name).await;
            let script = format!("echo >> {dir}/{name}; until [ -e {dir}/go ]; do sleep 1; done");
            running.push(deployment.start(&api.0, &script).await);
            wait_for_condition(name, || test.dir().join(name).exists()).await;
        }
        let queue = json!({"deployment_id": "cancelled", "workflow_id": "install", "queue": true});
        let queued = api.send("POST /executions", queue).await["id"].take();
        Scripted::create(&api.0, "scheduled").await;
        let schedule = json!({"workflow_id": "start", "since": "2026-01-01", "recurrence": "2 seconds"});
        api.send("PUT /execution-schedules/tick?deployment_id=scheduled", schedule)
            .await;
        wait_for_recovery_point(&test, 1).await;
        test.cluster.down(false, &Quiet).await.unwrap();
        std::fs::rename(test.cluster.node(1).data_dir, test.dir().join(ORIGINAL_DATA_DIR)).unwrap();

        // The log shows each attempt to run these.
        std::fs::write(
            &hooks_file,
            "hooks: [{event_type: workflow_started, implementation: missing.hook}]",
        )
        .unwrap();
        test.configure(1, "drills: {schedule: '* * * * * *'}\n");
        std::fs::write(test.dir().join("go"), "").unwrap();
        Self {
            test,
            backups,
            webhook_requests,
            running: running.try_into().unwrap(),
            queued,
        }
    }

    fn runs_of(&self, deployment: &str) -> usize {
        std::fs::read(self.test.dir().join(deployment)).unwrap().len()
    }

    /// Returns the object in the target that names its owner.
    fn claim_file(&self) -> PathBuf {
        let mut objects = files_below(&self.backups.target()).into_iter();
        objects.find(|path| path.ends_with("owner.json")).unwrap()
    }

    /// Returns the target, and the system identifier of its database.
    async fn open_target(&self) -> (BackupRepository, String) {
        let section = serde_json::from_value(self.backups.section(json!({}))).unwrap();
        let repository = BackupTarget::new(&section).unwrap().open().await.unwrap();
        let system_id = repository.databases().await.unwrap().remove(0);
        (repository, system_id)
    }

    /// Returns a counter for each kind of automatic work.
    async fn activity(&self) -> [(&'static str, usize); 5] {
        let scheduled = self.test.api(1).list("/executions?deployment_id=scheduled").await;
        let [operation, hook, drill, webhook] = self.external_activity();
        [operation, ("schedule", scheduled.len()), hook, drill, webhook]
    }

    /// Returns the counters that can be read while the node is stopped.
    fn external_activity(&self) -> [(&'static str, usize); 4] {
        let log = self.test.log(1);
        [
            ("resumed operation", self.runs_of("claimed")),
            ("hook", log.matches("a hook failed").count()),
            ("drill", log.matches("scheduled drill").count()),
            ("webhook", self.webhook_requests.load(Ordering::Relaxed)),
        ]
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_cluster_with_the_claim_runs_work() {
    let production = Production::start().await;
    check_restored_copy(&production).await;
    let (repository, system_id) = production.open_target().await;
    let copy = repository.owner(&system_id).await.unwrap().unwrap();
    check_returning_original(&production).await;
    check_claim_lost_while_running(&production, &copy).await;
}

/// The copy starts nothing until it is claimed.
async fn check_restored_copy(production: &Production) {
    let test = &production.test;
    let [claimed, released, cancelled] = &production.running;
    let objects = files_below(&production.backups.target());
    let webhooks_before = production.webhook_requests.load(Ordering::Relaxed);
    assert_eq!(run(test, 1, &["backup", "restore"])["held"], true);
    start(test, 1).await;
    let before = production.activity().await;
    assert_eq!(before.map(|(_, count)| count), [1, before[1].1, 0, 0, webhooks_before]);
    wait_for_causes(test, 1, &["restore_held cluster/restore"]).await;
    assert!(!test.is_ready(1).await);
    let work = run(test, 1, &["backup", "hold", "list"]);
    let is_listed = |id: &str| work["executions"].to_string().contains(id);
    assert!(production.running.iter().all(|id| is_listed(id)), "{work}");
    assert!(
        is_listed(production.queued.as_str().unwrap()) && work["schedules"][0]["id"] == "tick",
        "{work}"
    );

    let api = test.api(1);
    let explicit = Scripted::create(&api.0, "explicit").await;
    explicit.run(&api.0, "true").await;
    run(test, 1, &["backup", "hold", "release", released]);
    assert!(Scripted::finish(&api.0, released).await.succeeded);
    assert_fails(
        test,
        1,
        &["backup", "hold", "cancel", cancelled, released],
        "is not held",
    );
    run(test, 1, &["backup", "hold", "cancel", cancelled]);
    for (action, id) in [("release", released), ("cancel", cancelled)] {
        let repeated = run(test, 1, &["backup", "hold", action, id]);
        assert_eq!(repeated["changed"], false, "{action}");
    }
    assert_fails(test, 1, &["backup", "hold", "release", cancelled], "is not held");
    // The queued execution could start now, and the schedule has been due several times when this script ends.
    explicit.run(&api.0, "sleep 5").await;
    test.wait_for_status(1, "no failing job", has_no_failing_job).await;
    wait_for_causes(test, 1, &["restore_held cluster/restore"]).await;
    let queued = format!("/executions/{}", production.queued.as_str().unwrap());
    assert_eq!(api.get(&queued).await["status"], "queued");
    api.send(&format!("POST {queued}"), json!({"action": "cancel"})).await;
    assert_eq!(api.get(&queued).await["status"], "cancelled");
    assert_eq!(production.activity().await, before);
    let settings = run(test, 1, &["cluster", "settings", "export"]);
    let target = production.backups.target().display().to_string();
    let new_passphrase = [
        "backup",
        "configure",
        &target,
        "--change-passphrase",
        "--accept-data-loss",
    ];
    assert_fails(test, 1, &new_passphrase, "conclave backup claim");
    assert_eq!(run(test, 1, &["cluster", "settings", "export"]), settings);
    assert_eq!(files_below(&production.backups.target()), objects);

    // The claim also works while the node is stopped.
    test.stop(1).await;
    for is_changed in [true, false] {
        let claim = run(test, 1, &["backup", "claim"]);
        assert!(
            claim["changed"] == is_changed && claim["released_hold"] == is_changed,
            "{claim}"
        );
    }
    start(test, 1).await;
    assert!(Scripted::finish(&api.0, claimed).await.succeeded);
    for (index, (kind, count)) in before.into_iter().enumerate() {
        let has_run = || async { (production.activity().await[index].1 > count).then_some(()) };
        wait_for(kind, TIMEOUT, has_run).await;
    }
    assert_eq!(test.status(1).await.unwrap()["held"], false);
    assert_eq!(production.runs_of("cancelled"), 1);
    assert!(test.is_ready(1).await);
}

/// The original boots after the claim, and its backup target comes up later than its database.
async fn check_returning_original(production: &Production) {
    let test = &production.test;
    let api = test.api(1);
    wipe(test).await;
    std::fs::rename(test.dir().join(ORIGINAL_DATA_DIR), test.cluster.node(1).data_dir).unwrap();
    let unmounted = production.backups.0.path().join("unmounted");
    std::fs::rename(production.backups.target(), &unmounted).unwrap();
    // The wait for the target must outlast the start of PostgreSQL on a slow machine.
    test.configure(1, "timeout_scale: 10\n");
    let before = production.external_activity();
    let booted_at = conclave_runtime::clock::now();
    test.cluster.start(1).await.unwrap();
    test.wait_for_cause(1, "archive_failing").await;
    test.wait_for_cause(1, "node_starting").await;
    assert!(!test.is_ready(1).await);
    std::fs::rename(&unmounted, production.backups.target()).unwrap();

    assert_eq!(wait_for_causes(test, 1, &SUPERSEDED).await["held"], true);
    assert!(!test.is_ready(1).await);
    api.assert_rejected("GET /ok", Value::Null, &["500"]).await;
    check_read_only(production).await;
    let is_listed = |id: &str| {
        run(test, 1, &["backup", "hold", "list"])["executions"]
            .to_string()
            .contains(id)
    };
    assert!(production.running[..2].iter().all(|id| is_listed(id)));
    assert_fails(
        test,
        1,
        &["backup", "hold", "release", "--all"],
        "conclave backup claim",
    );
    assert_eq!(production.external_activity(), before);
    for created_at in api.column("/executions?deployment_id=scheduled", "created_at").await {
        assert!(created_at.parse::<jiff::Timestamp>().unwrap() < booted_at);
    }

    // A claim that was a mistake is undone, and the work continues. That gives up the other cluster's writes.
    let claim_of_copy = std::fs::read(production.claim_file()).unwrap();
    assert_fails(test, 1, &["backup", "claim"], "--discard-archived-writes");
    assert_eq!(std::fs::read(production.claim_file()).unwrap(), claim_of_copy);
    let claimed = run(test, 1, &["backup", "claim", "--discard-archived-writes"]);
    assert!(
        claimed["released_hold"] == true && claimed["changed"] == true,
        "{claimed}"
    );
    assert_eq!(run(test, 1, &["backup", "claim"])["changed"], false);
    assert!(Scripted::finish(&api.0, &production.running[0]).await.succeeded);
    assert!(test.is_ready(1).await);
}

/// The way back deletes this cluster, so it acknowledges no write. The operator can still save its data.
async fn check_read_only(production: &Production) {
    let test = &production.test;
    let api = test.api(1);
    let control = format!("POST /executions/{}", production.running[2]);
    for (request, body) in [
        ("PUT /secrets/lost", json!({"value": "lost"})),
        (
            "POST /executions",
            json!({"deployment_id": "scheduled", "workflow_id": "install"}),
        ),
        (control.as_str(), json!({"action": "force-resume"})),
    ] {
        api.assert_rejected(request, body, &["400", "read-only"]).await;
    }
    let file = "/resources/deployments/default_tenant/scheduled/lost";
    let refusal = call(&api.0, "PUT", file, json!("lost")).await.unwrap_err();
    assert!(refusal.contains("read-only"), "{refusal}");
    let consul = test.consul(1);
    let (_, refusal) = consul.send(http::Method::PUT, "/v1/kv/lost", "lost").await.unwrap();
    assert!(refusal.contains("read-only"), "{refusal}");
    assert_eq!(consul.get("/v1/kv/lost").await.unwrap().0, 404);

    api.send("POST /tokens", json!({})).await;
    api.send("POST /searches/deployments", json!({})).await;
    assert_eq!(
        api.send(&control, json!({"action": "cancel"})).await["status"],
        "cancelled"
    );
    api.send("PUT /snapshots/last", json!({})).await;
    let is_created = || async { (api.get("/snapshots/last").await["status"] == "created").then_some(()) };
    wait_for("the snapshot", TIMEOUT, is_created).await;
    let archive = api
        .0
        .call_raw("GET", "/api/v3.1/snapshots/last/archive", bytes::Bytes::new(), TIMEOUT);
    assert!(archive.await.unwrap().body.starts_with(b"PK"));
}

/// The running operation and hook are stopped, and the operation is repeated when the claim is back.
async fn check_claim_lost_while_running(production: &Production, copy: &str) {
    let test = &production.test;
    let api = test.api(1);
    let dir = test.dir().display();
    let script = |name: &str| format!("echo $$ >> {dir}/{name}; until [ -e {dir}/finish ]; do sleep 0.2; done");
    let program = test.dir().join("hook.sh");
    std::fs::write(&program, format!("#!/bin/sh\n{}", script("hook"))).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let inputs = json!({"executable": program});
    let hook = json!({"event_type": "workflow_started", "implementation": "subprocess.call", "inputs": inputs});
    let hooks_file = production.backups.0.path().join("hooks.conf");
    std::fs::write(hooks_file, json!({"hooks": [hook]}).to_string()).unwrap();
    let execution = Scripted::create(&api.0, "long")
        .await
        .start(&api.0, &script("operation"))
        .await;
    let pids = |name: &str| {
        let text = std::fs::read_to_string(test.dir().join(name)).unwrap_or_default();
        Vec::from_iter(text.lines().map(str::to_owned))
    };
    let is_running = |name: &str| pids(name).iter().any(|pid| PathBuf::from("/proc").join(pid).exists());
    wait_for_condition("the operation and a hook", || {
        is_running("operation") && is_running("hook")
    })
    .await;

    let (repository, system_id) = production.open_target().await;
    repository.take_over(&system_id, copy, None).await.unwrap();
    wait_for_condition("the end of the operation", || !is_running("operation")).await;
    wait_for_condition("the end of the hooks", || !is_running("hook")).await;
    wait_for_causes(test, 1, &SUPERSEDED).await;
    assert!(!test.is_ready(1).await);
    assert_eq!(pids("operation").len(), 1);

    std::fs::write(test.dir().join("finish"), "").unwrap();
    run(test, 1, &["backup", "claim", "--discard-archived-writes"]);
    assert!(Scripted::finish(&api.0, &execution).await.succeeded);
    assert_eq!(pids("operation").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the test above and `hold` in `store` cover the hold and its end"]
async fn a_copy_with_its_own_target_stays_held_until_it_is_released() {
    let production = Production::start().await;
    let test = &production.test;
    let requests_before = production.webhook_requests.load(Ordering::Relaxed);
    run(test, 1, &["backup", "restore"]);
    let own = BackupDir::new();
    super::set_section(test, 1, &own.section(json!({})));
    start(test, 1).await;
    run(test, 1, &["backup", "change-target"]);
    run(test, 1, &["backup", "create"]);
    assert_eq!(run(test, 1, &["backup", "hold", "list"])["held"], true);

    let cancelled = run(test, 1, &["backup", "hold", "cancel", "--all"]);
    assert_eq!(cancelled["disabled_schedules"][0]["id"], "tick");
    run(test, 1, &["backup", "hold", "release", "--all"]);
    wait_for_causes(test, 1, &["cluster_unclaimed cluster/restore"]).await;
    let unfinished = "/executions?status=started&status=pending&status=queued";
    assert!(test.api(1).list(unfinished).await.is_empty());
    assert_eq!(production.runs_of("claimed"), 1);

    // The cluster's webhooks wait for the claim.
    let webhook_requests = || production.webhook_requests.load(Ordering::Relaxed);
    assert_eq!(webhook_requests(), requests_before);
    run(test, 1, &["backup", "claim"]);
    wait_for_condition("a webhook", || webhook_requests() > requests_before).await;
}
