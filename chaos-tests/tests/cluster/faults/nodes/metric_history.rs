//! A node receives the metrics that it lacks, and its console plots them (docs/applications/metrics.md).

use std::fmt::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{Api, Quiet, TestCluster, wait_for};
use conclave_net::NodeIdentity;
use serde_json::{Map, Value};

use crate::console::browser::Browser;

const TIMEOUT: Duration = Duration::from_secs(180);
const DAY: i64 = 86_400;
/// This is more than one batch of the copy can have.
const DENSE_POINTS: i64 = 60_000;
const HOSTS: &str = "
node_templates:
  host:
    type: cloudify.nodes.Compute
    capabilities: {scalable: {properties: {default_instances: 6}}}
  web: {type: cloudify.nodes.Root, relationships: [{type: cloudify.relationships.contained_in, target: host}]}
";

async fn query(api: &Api, database: &str, statement: &str) -> Option<Value> {
    let encoded = String::from_iter(statement.bytes().map(|byte| format!("%{byte:02x}")));
    let request = format!("GET /metrics/query?db={database}&epoch=s&q={encoded}");
    let mut response = api.try_send(&request, Value::Null).await.ok()?;
    Some(response["results"][0]["series"].take())
}

/// Writes points directly to all databases of a node, because managers accept none that are days old.
fn write_points(test: &TestCluster, node: u8, lines: &str) {
    let data_dir = test.cluster.node(node).data_dir;
    let identity = NodeIdentity::load(&data_dir.join("identity")).unwrap();
    let login = format!("conclave:{}", identity.cluster_key.derive("influxdb/password/conclave"));
    let post = |path: &str, body: &str| {
        let mut curl = Command::new("curl");
        curl.current_dir(data_dir.join("influxdb"));
        curl.args(["-sSf", "--noproxy", "*", "--unix-socket", "socket", "-u", &login]);
        curl.args(["--data-binary", body, &format!("http://localhost/{path}")]);
        let output = curl.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    let file = test.dir().join("points");
    std::fs::write(&file, lines).unwrap();
    let databases: Value = serde_json::from_slice(&post("query", "q=SHOW DATABASES")).unwrap();
    for row in databases["results"][0]["series"][0]["values"].as_array().unwrap() {
        let path = format!("write?precision=s&db={}", row[0].as_str().unwrap());
        post(&path, &format!("@{}", file.display()));
    }
}

/// Returns an hour of metrics for each host, a dense series, and a tagged series that spans several days.
fn history(hosts: &[String]) -> String {
    let now = conclave_runtime::clock::now().as_second();
    let mut lines = String::new();
    for (number, host) in (1..).zip(hosts) {
        for (metric, scale) in [("cpu_total_user", 12.0), ("loadavg_01", 0.3), ("queue_length", 100.0)] {
            for step in 1..120 {
                let value = scale * (f64::from(number) + (f64::from(step * number) / 20.0).sin() / 2.0);
                let time = now - 30 * i64::from(step);
                lines.push_str(&format!("shop.host.{host}.{metric} value={value} {time}\n"));
            }
        }
    }
    let earlier_midnight = (now / DAY - 2) * DAY;
    for second in 0..DENSE_POINTS {
        lines.push_str(&format!("dense value={second} {}\n", earlier_midnight + second));
    }
    for (days, tags, value) in [(1, "a=x", "1e+300"), (5, "b=y", "-1e-9"), (20, "a=x,b=ü", "0.1")] {
        lines.push_str(&format!("tagged,{tags} value={value} {}\n", now - days * DAY));
    }
    lines
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `history_protocol` cover the sources and the batches"]
async fn a_new_node_receives_the_metric_history_and_plots_it() {
    let test = TestCluster::one().await;
    let old = test.api(1);
    old.deploy("shop", HOSTS, &[]).await;
    let hosts = old.column("/node-instances?node_id=host&_sort=id", "id").await;
    let databases = ["default_tenant", "_managers"];
    for database in databases {
        wait_for("InfluxDB", TIMEOUT, || query(&old, database, "SHOW MEASUREMENTS")).await;
    }
    write_points(&test, 1, &history(&hosts));
    check_history_needs_a_member(&test);

    test.cluster.join(2, &Map::new(), &Quiet).await.unwrap();
    test.cluster.start(2).await.unwrap();
    let is_copying =
        |status: &Value| status["nodes"][1]["report"]["parts"]["metrics"]["details"]["is_copying_history"].as_bool();
    let new = test.api(2);
    wait_for("the new InfluxDB", TIMEOUT, || {
        query(&new, "_managers", "SHOW MEASUREMENTS")
    })
    .await;
    // The copy must remain due although InfluxDB's directory now exists.
    test.stop(2).await;
    test.cluster.start(2).await.unwrap();
    wait_for("the restarted InfluxDB", TIMEOUT, || {
        query(&new, "_managers", "SHOW MEASUREMENTS")
    })
    .await;
    let is_logged = || async { test.log(2).contains("the metric history is complete").then_some(()) };
    wait_for("the end of the copy", TIMEOUT, is_logged).await;
    test.wait_for_status(2, "a complete history", |status| is_copying(status) == Some(false))
        .await;

    for database in databases {
        for statement in [
            "SELECT value FROM /^shop|^tagged/ GROUP BY *",
            "SELECT count(value), sum(value) FROM dense",
        ] {
            let expected = query(&old, database, statement).await.unwrap();
            assert!(expected.is_array(), "{statement}");
            let copied = query(&new, database, statement).await.unwrap();
            assert!(
                copied == expected,
                "{database}: {statement}: {:.500}",
                copied.to_string()
            );
        }
    }
    check_plots(&test, &hosts);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `history_merge` cover the selection of points"]
async fn a_new_node_fills_the_gaps_of_each_nodes_history_from_the_others() {
    let test = TestCluster::one().await;
    let join = async |node| {
        test.cluster.join(node, &Map::new(), &Quiet).await.unwrap();
        test.cluster.start(node).await.unwrap();
        let is_logged = || async { test.log(node).contains("the metric history is complete").then_some(()) };
        wait_for("the end of the copy", TIMEOUT, is_logged).await;
    };
    join(2).await;
    let start = conclave_runtime::clock::now().as_second() - 3600;
    // Both nodes have the last sample, but under different times.
    for (node, points) in [(1, [(1, 0), (3, 200)]), (2, [(2, 100), (3, 201)])] {
        let api = test.api(node);
        for database in ["default_tenant", "_managers"] {
            wait_for("InfluxDB", TIMEOUT, || query(&api, database, "SHOW MEASUREMENTS")).await;
        }
        let lines = points.map(|(value, offset)| format!("earlier value={value} {}\n", start + offset));
        write_points(&test, node, &lines.concat());
    }

    join(3).await;
    let new = test.api(3);
    for database in ["default_tenant", "_managers"] {
        let read = || query(&new, database, "SELECT value FROM earlier");
        let series = wait_for("the new node", TIMEOUT, read).await;
        let rows = series[0]["values"].as_array().unwrap();
        let values = Vec::from_iter(rows.iter().map(|row| row[1].as_f64().unwrap()));
        assert_eq!(values, [1.0, 2.0, 3.0], "{database}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; the tests of `history_protocol` and `gap_detector` cover the copied period"]
async fn a_node_that_was_down_shows_the_same_past_as_the_others() {
    let test = TestCluster::three().await;
    for node in 1..=3 {
        let progress_file = test.cluster.node(node).data_dir.join("influxdb.history.json");
        let api = test.api(node);
        let is_complete = || async {
            let scrapes = query(&api, "_managers", "SELECT count(value) FROM up").await?;
            (scrapes.is_array() && !progress_file.exists()).then_some(())
        };
        wait_for("a complete history", TIMEOUT, is_complete).await;
    }
    let now = || conclave_runtime::clock::now().as_second();
    test.stop(3).await;
    let stopped = now();
    let outage = format!("SELECT value FROM up WHERE instance = 'node3' AND value = 0 AND time > {stopped}s");
    let count_samples = async |node: u8, statement: &str| {
        let series = query(&test.api(node), "_managers", statement).await?;
        Some(series[0]["values"].as_array()?.len())
    };
    let has_outage = || async { count_samples(1, &outage).await.filter(|count| *count >= 2) };
    let missed = wait_for("two samples of the outage", TIMEOUT, has_outage).await;
    // The copy must not reach back further than the gap and its margin.
    write_points(
        &test,
        1,
        &format!("marker value=1 {}\nmarker value=2 {}", stopped - 3600, now()),
    );

    test.cluster.start(3).await.unwrap();
    let is_logged = || async {
        test.log(3)
            .contains("the gap in the metric history is filled")
            .then_some(())
    };
    wait_for("the end of the copy", TIMEOUT, is_logged).await;
    let copied = count_samples(3, &outage).await;
    assert!(copied >= Some(missed), "{copied:?} of {missed} samples");
    let markers = query(&test.api(3), "_managers", "SELECT sum(value) FROM marker").await;
    assert_eq!(markers.unwrap()[0]["values"][0][1].as_f64(), Some(2.0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; it needs a complete node"]
async fn metrics_survive_a_power_cut_that_zeroes_the_series_index() {
    let test = TestCluster::one().await;
    let api = test.api(1);
    wait_for("InfluxDB", TIMEOUT, || query(&api, "_managers", "SHOW MEASUREMENTS")).await;
    write_points(&test, 1, "earlier value=7");
    test.stop(1).await;
    for database in test.cluster.node(1).data_dir.join("influxdb/data").read_dir().unwrap() {
        std::fs::write(database.unwrap().path().join("_series/03/0000"), [0; 4096]).unwrap();
    }

    test.cluster.start(1).await.unwrap();
    let read = || query(&api, "_managers", "SELECT value FROM earlier");
    let series = wait_for("the restarted InfluxDB", TIMEOUT, read).await;
    assert_eq!(series[0]["values"][0][1].as_f64(), Some(7.0), "{series}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; it needs a complete node"]
async fn metrics_that_follow_a_damaged_write_ahead_log_survive_the_next_restart() {
    let test = TestCluster::one().await;
    let api = test.api(1);
    let wait_for_server = || wait_for("InfluxDB", TIMEOUT, || query(&api, "_managers", "SHOW MEASUREMENTS"));
    wait_for_server().await;
    write_points(&test, 1, "earlier value=7");
    test.stop(1).await;
    for segment in wal_segments(&test.cluster.node(1).data_dir.join("influxdb")) {
        let file = std::fs::File::options().write(true).open(segment).unwrap();
        file.set_len(file.metadata().unwrap().len() + 4096).unwrap();
    }

    test.cluster.start(1).await.unwrap();
    wait_for_server().await;
    write_points(&test, 1, "later value=8");
    test.stop(1).await;
    test.cluster.start(1).await.unwrap();
    for (statement, value) in [("SELECT value FROM earlier", 7.0), ("SELECT value FROM later", 8.0)] {
        let series = wait_for(statement, TIMEOUT, || query(&api, "_managers", statement)).await;
        assert_eq!(series[0]["values"][0][1].as_f64(), Some(value), "{statement}: {series}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `damaged-servers`; it needs two complete nodes"]
async fn a_node_gives_up_damaged_metrics_and_copies_them_again() {
    let test = TestCluster::one().await;
    let first = test.api(1);
    wait_for("InfluxDB", TIMEOUT, || query(&first, "_managers", "SHOW MEASUREMENTS")).await;
    write_points(&test, 1, "earlier value=7");
    test.cluster.join(2, &Map::new(), &Quiet).await.unwrap();
    test.cluster.start(2).await.unwrap();
    let second = test.api(2);
    let read = || async {
        query(&second, "_managers", "SELECT value FROM earlier")
            .await
            .filter(Value::is_array)
    };
    wait_for("the first copy", TIMEOUT, read).await;
    let reports_no_loss = |status: &Value| server(status).is_object() && data_lost_at(status).is_none();
    test.wait_for_status(2, "a new node", reports_no_loss).await;

    let dir = test.cluster.node(2).data_dir.join("influxdb");
    let catalog = dir.join("meta/meta.db");
    let first_entry = |dir: &Path| dir.read_dir().unwrap().next().unwrap().unwrap().path();
    let progress_file = dir.with_extension("history.json");
    for damage in [
        "zeroed log",
        "shortened log",
        "missing log",
        "missing files",
        "empty catalog",
        "zeroed catalog",
        "missing catalog",
        "zeroed points",
    ] {
        let has_copied = || async { (!progress_file.exists()).then_some(()) };
        wait_for("the end of the copy", TIMEOUT, has_copied).await;
        wait_for_listing(&dir).await;
        test.stop(2).await;
        match damage {
            "shortened log" => {
                for segment in wal_segments(&dir) {
                    std::fs::write(segment, "").unwrap();
                }
            }
            "missing log" => std::fs::remove_dir_all(dir.join("wal")).unwrap(),
            "zeroed log" => {
                for segment in wal_segments(&dir) {
                    let length = segment.metadata().unwrap().len();
                    std::fs::write(segment, vec![0; length as usize]).unwrap();
                }
            }
            "missing files" => std::fs::remove_dir_all(&dir).unwrap(),
            "empty catalog" => std::fs::write(&catalog, "").unwrap(),
            "zeroed catalog" => std::fs::write(&catalog, [0; 512]).unwrap(),
            "missing catalog" => std::fs::remove_file(&catalog).unwrap(),
            _ => {
                let mut databases = dir.join("data").read_dir().unwrap().map(|entry| entry.unwrap().path());
                let database = databases.find(|path| path.join("autogen").exists()).unwrap();
                let shard = first_entry(&database.join("autogen"));
                std::fs::write(shard.join("000000001-000000001.tsm"), [0; 512]).unwrap();
                std::fs::remove_dir_all(dir.join("wal")).unwrap();
            }
        }
        let started = conclave_runtime::clock::now();
        test.cluster.start(2).await.unwrap();
        let series = wait_for(damage, TIMEOUT, read).await;
        assert_eq!(series[0]["values"][0][1].as_f64(), Some(7.0), "{damage}: {series}");
        let reports_loss = |status: &Value| data_lost_at(status).is_some_and(|time| time > started);
        test.wait_for_status(2, damage, reports_loss).await;
    }
    assert!(dir.join("damaged/data").exists());
}

/// Returns the number of written points. The server writes a file of points when 25 MiB of them are in its memory.
async fn write_point_file(test: &TestCluster, dir: &Path) -> u64 {
    const POINTS: i64 = 300_000;
    const SERIES: i64 = 6;
    let yesterday = (conclave_runtime::clock::now().as_second() / DAY - 1) * DAY;
    for series in 0..SERIES {
        let mut lines = String::new();
        for point in 0..POINTS {
            let host = point / DAY;
            let value = point * point % 9973;
            let time = yesterday + point % DAY;
            writeln!(lines, "dense,host={series}-{host} value={value} {time}").unwrap();
        }
        write_points(test, 1, &lines);
    }
    let find = || async { point_files(dir).into_iter().next() };
    wait_for("a file of points", TIMEOUT, find).await;
    (POINTS * SERIES) as u64
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `damaged-servers`; it writes millions of points"]
async fn a_node_reports_damaged_and_deleted_files_of_points_and_keeps_their_intact_blocks() {
    let test = TestCluster::one().await;
    let api = test.api(1);
    wait_for("InfluxDB", TIMEOUT, || query(&api, "_managers", "SHOW MEASUREMENTS")).await;
    let dir = test.cluster.node(1).data_dir.join("influxdb");
    let written = write_point_file(&test, &dir).await;
    let count_points = async || {
        let read = || query(&api, "_managers", "SELECT count(value) FROM dense");
        let series = wait_for("the number of points", TIMEOUT, read).await;
        series[0]["values"][0][1].as_u64().unwrap_or(0)
    };
    let wait_for_loss = async |after: jiff::Timestamp| {
        let is_reported = |status: &Value| data_lost_at(status).is_some_and(|time| time > after);
        test.wait_for_status(1, "the loss", is_reported).await;
    };
    let restart_without_loss = async |expected_points: u64| {
        wait_for_listing(&dir).await;
        test.stop(1).await;
        // Without the listing, the node checks every file.
        std::fs::remove_file(dir.with_extension("files.json")).unwrap();
        test.cluster.start(1).await.unwrap();
        assert_eq!(count_points().await, expected_points);
        wait_for_listing(&dir).await;
        test.wait_for_status(1, "no loss", |status| {
            server(status).is_object() && data_lost_at(status).is_none()
        })
        .await;
    };
    restart_without_loss(written).await;

    test.stop(1).await;
    for path in point_files(&dir) {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0; 4096], 8192).unwrap();
    }
    let damaged_at = conclave_runtime::clock::now();
    test.cluster.start(1).await.unwrap();
    wait_for_loss(damaged_at).await;
    let remaining = count_points().await;
    assert!((written / 100 * 99..written).contains(&remaining), "{remaining}");
    restart_without_loss(remaining).await;

    // The running server keeps reading a deleted file, so the manager must restart it.
    let deleted_at = conclave_runtime::clock::now();
    for path in point_files(&dir) {
        std::fs::remove_file(path).unwrap();
    }
    wait_for_loss(deleted_at).await;
    assert!(count_points().await < remaining);
}

fn server(status: &Value) -> &Value {
    let nodes = status["nodes"].as_array().unwrap();
    &nodes.last().unwrap()["report"]["parts"]["servers"]["details"]["influxdb"]
}

/// Returns the time at which the newest node gave up metrics.
fn data_lost_at(status: &Value) -> Option<jiff::Timestamp> {
    Some(server(status)["data_lost_at"].as_str()?.parse().unwrap())
}

/// Waits until the manager has listed a segment of the write-ahead log.
async fn wait_for_listing(server_dir: &Path) {
    let has_segment = || async {
        let listing = std::fs::read_to_string(server_dir.with_extension("files.json")).ok()?;
        listing.contains(".wal").then_some(())
    };
    wait_for("the listing of InfluxDB's files", TIMEOUT, has_segment).await;
}

fn shard_files(root: &Path) -> Vec<PathBuf> {
    let list = |dir: PathBuf| dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let policies = list(root.to_owned()).map(|database| database.join("autogen"));
    let shards = policies.filter(|policy| policy.exists()).flat_map(list);
    shards.flat_map(list).collect()
}

fn point_files(server_dir: &Path) -> Vec<PathBuf> {
    let mut files = shard_files(&server_dir.join("data"));
    files.retain(|file| file.extension().is_some_and(|extension| extension == "tsm"));
    files
}

fn wal_segments(server_dir: &Path) -> Vec<PathBuf> {
    let segments = shard_files(&server_dir.join("wal"));
    assert!(!segments.is_empty());
    segments
}

fn check_history_needs_a_member(test: &TestCluster) {
    let url = format!("https://{}:53333/metric-history", test.cluster.node(1).address);
    let mut curl = Command::new("curl");
    curl.args([
        "-s",
        "--noproxy",
        "*",
        "-w",
        "%{http_code}",
        "-H",
        "Authorization: Bearer wrong",
    ]);
    curl.args(["-d", "\"Inventory\"", &url, "--cacert"])
        .arg(test.cluster.ca_file());
    let output = curl.output().unwrap();
    assert!(output.stdout.ends_with(b"401"), "{output:?}");
}

fn check_plots(test: &TestCluster, hosts: &[String]) {
    let browser = Browser::start();
    let admin = test.cluster.admin();
    let url = format!(
        "{}/console/tenants/default_tenant/deployments/shop",
        test.cluster.node(2).rest
    );
    browser.log_in(&url, &admin.username, admin.password.expose());
    browser.click(".tabs a:text('Metrics')");
    browser.wait_for_text(".chart:has-text('CPU') .legend", &hosts[4]);
    browser.click("#metric-names summary");
    browser.click("#metric-names a:text('queue_length')");
    browser.wait_for_text(".chart:has-text('queue_length') .legend", &hosts[0]);
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "host-metrics");
    assert_eq!(browser.accessibility_violations(), [""; 0]);
    browser.click("[aria-label=Hosts] a:text('Next')");
    browser.wait_for_text(".chart:has-text('queue_length') .legend", &hosts[5]);
}
