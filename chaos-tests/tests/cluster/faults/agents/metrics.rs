//! Metrics queries as dashboards send them.

use std::process::Command;

use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{call, package_dir};
use conclave_runtime::process::{Process, find};
use serde_json::{Value, json};

use super::{Testbed, expect_string};

/// Sends a request from a manager's own network namespace, and returns the status and the body.
fn curl(testbed: &Testbed, node: u8, url: &str, form: &[(&str, &str)]) -> (u16, Value) {
    let (status, body) = curl_text(testbed, node, url, form, "*/*");
    (status, serde_json::from_str(&body).unwrap_or_default())
}

fn curl_text(testbed: &Testbed, node: u8, url: &str, form: &[(&str, &str)], accept: &str) -> (u16, String) {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", testbed.hosts.namespace(node).display()));
    command
        .args([
            "curl",
            "-s",
            "-H",
            &format!("Accept: {accept}"),
            "--noproxy",
            "*",
            "-w",
            "%{http_code}",
            url,
            "--cacert",
        ])
        .arg(testbed.test.cluster.ca_file());
    command.args(
        form.iter()
            .flat_map(|(name, value)| ["--data-urlencode".to_owned(), format!("{name}={value}")]),
    );
    let output = String::from_utf8(command.output().unwrap().stdout).unwrap();
    let (body, status) = output.split_at(output.len() - 3);
    (status.parse().unwrap(), body.to_owned())
}

/// Returns each query of a dashboard, and whether its panel has a text for an empty result.
fn dashboard_queries(dashboard: &str, key: &str) -> Vec<(String, bool)> {
    let file = std::fs::read(package_dir().join(format!("../deploy/grafana/{dashboard}.json"))).unwrap();
    let dashboard: Value = serde_json::from_slice(&file).unwrap();
    let mut queries = Vec::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        let may_be_empty = panel["fieldConfig"]["defaults"]["noValue"].is_string();
        let targets = panel["targets"].as_array().into_iter().flatten();
        queries.extend(targets.map(|target| (expect_string(&target[key]), may_be_empty)));
    }
    queries
}

pub(super) async fn check_available_on_every_node(testbed: &Testbed) {
    let password = testbed.test.cluster.admin().password.expose();
    let run_query = |node, login: &str, db: &str, q: &str| {
        curl(
            testbed,
            node,
            &format!("http://127.0.0.1:8086/query?{login}"),
            &[("db", db), ("q", q)],
        )
    };
    let admin = format!("u=admin&p={password}");
    let series = |node, q: &str| {
        run_query(node, &admin, "cloudify", q).1["results"][0]["series"]
            .get(0)
            .cloned()
    };
    let host = expect_string(&testbed.instance("shop", "application_host").await["id"]);
    for node in 1..=3 {
        let query = format!("SELECT last(value) FROM \"shop.application_host.{host}.example_my_example_metric\"");
        assert_eq!(
            testbed.wait_for("a heartbeat", async || series(node, &query)).await["values"][0][1],
            42
        );
        assert_eq!(
            testbed
                .wait_for("a plugin's point", async || series(
                    node,
                    "SELECT value FROM /till_takings/"
                ))
                .await["values"][0][1],
            7
        );
    }
    assert_eq!(
        series(1, "SHOW RETENTION POLICIES on \"cloudify\"").unwrap()["values"][0][1],
        "720h0m0s"
    );
    assert!(series(1, "SELECT value FROM \"cloudify\".\"autogen\"./till_takings/").is_some());
    for (query, first_line, part) in [
        ("SELECT value FROM /till_takings/", "name,tags,time,value", ",7\n"),
        ("SHOW DATABASES", "name,tags,name", "databases,,default_tenant\n"),
    ] {
        let url = format!("http://127.0.0.1:8086/query?{admin}&precision=ns");
        let (_, csv) = curl_text(testbed, 1, &url, &[("q", query)], "application/csv");
        assert!(csv.lines().next() == Some(first_line) && csv.contains(part), "{csv}");
    }
    for (query, _) in dashboard_queries("hosts", "query") {
        let query = query
            .replace("$timeFilter", "time > now() - 5m")
            .replace("$__interval", "10s")
            .replace("${deployment:regex}", "shop");
        testbed.wait_for(&query, async || series(1, &query)).await;
    }

    testbed.request("POST", "tenants/others", json!({})).await;
    testbed
        .request(
            "PUT",
            "users",
            json!({"username": "eve", "password": "of-others-1", "role": "default"}),
        )
        .await;
    testbed
        .request(
            "PUT",
            "tenants/users",
            json!({"username": "eve", "tenant_name": "others", "role": "viewer"}),
        )
        .await;
    let eve = |db, q| run_query(1, "u=eve&p=of-others-1", db, q);
    assert_eq!(
        eve("others", "SELECT * FROM /.*/"),
        (200, json!({"results": [{"statement_id": 0}]}))
    );
    let databases =
        |login: &str| run_query(1, login, "", "show  DATABASES;").1["results"][0]["series"][0]["values"].take();
    assert_eq!(databases("u=eve&p=of-others-1"), json!([["_managers"], ["others"]]));
    assert_eq!(
        databases(&admin),
        json!([["_managers"], ["cloudify"], ["default_tenant"], ["others"]])
    );
    for (db, query) in [
        ("default_tenant", "SHOW MEASUREMENTS"),
        ("others", "SHOW USERS"),
        ("_managers", "SHOW CONTINUOUS QUERIES"),
        ("others", "DELETE FROM a"),
        ("others", "SELECT * FROM default_tenant..a"),
    ] {
        let (status, response) = eve(db, query);
        assert!(status == 403 && response["error"].is_string(), "{query}: {response}");
    }
    assert_eq!(run_query(1, "", "cloudify", "SHOW MEASUREMENTS").0, 401);
    check_influxdb_is_unreachable_over_tcp(testbed).await;
}

async fn check_influxdb_is_unreachable_over_tcp(testbed: &Testbed) {
    let namespace_of = |process: Process| std::fs::read_link(format!("/proc/{}/ns/net", process.pid)).unwrap();
    for node in 1..=3 {
        let dir = testbed.test.cluster.node(node).data_dir.join("influxdb");
        // The programs that start the server have the same working directory, but other names.
        let is_server = |process: &Process| {
            process.working_dir().as_ref() == Some(&dir) && process.name().as_deref() == Some("influxd")
        };
        let server = testbed
            .wait_for("InfluxDB to run", async || find(is_server).pop())
            .await;
        let manager = testbed.test.cluster.manager(node).unwrap();
        assert_ne!(namespace_of(server), namespace_of(manager), "node{node}");
        // On a machine without namespaces, only this address protects the backup port.
        let multicast_address = format!(" {:08X}:", u32::from_ne_bytes([224, 0, 0, 0]));
        let are_ports_open = async || {
            let table = std::fs::read_to_string(format!("/proc/{}/net/tcp", server.pid)).unwrap();
            let sockets: Vec<&str> = table.lines().skip(1).collect();
            assert!(sockets.iter().all(|line| line.contains(&multicast_address)), "{table}");
            (sockets.len() == 2).then_some(())
        };
        testbed.wait_for("both ports of InfluxDB", are_ports_open).await;
    }
}

/// Checks that rollups return the same results as InfluxDB: for points that arrived in bulk, for points that are still
/// arriving, and after managers were killed.
pub(super) async fn check_rollups_match_influxdb(testbed: &Testbed) {
    let url = format!(
        "http://127.0.0.1:8086/query?u=admin&p={}",
        testbed.test.cluster.admin().password.expose()
    );
    let minute = conclave_runtime::clock::now().as_second() / 60;
    let day = minute - 1440;
    let noon = minute - 700;
    for (node, epoch, rest) in [
        (1, "ms", format!("time >= {day}m GROUP BY time(5m)")),
        (
            2,
            "s",
            format!("time >= {day}m AND time <= now() GROUP BY time(1m) fill(none)"),
        ),
        (
            3,
            "",
            format!("time >= {day}m AND time < {noon}m GROUP BY time(1h) fill(null)"),
        ),
    ] {
        let query = format!("SELECT mean(value) FROM /past_n.$|example_metric$/ WHERE {rest}");
        let run_query = |query: &str| curl(testbed, node, &url, &[("q", query), ("epoch", epoch)]).1;
        let rollup_hits = async || {
            let status = testbed.test.client(node).get_status("/v1/cluster/status").await.ok()?;
            status["nodes"][usize::from(node - 1)]["report"]["parts"]["metrics"]["details"]["recalled"].as_u64()
        };
        testbed
            .wait_for(&query, async || {
                run_query(&query);
                rollup_hits().await.filter(|count| *count > 0)
            })
            .await;
        // Rollups do not support `LIMIT`, so the second query goes to InfluxDB. A point may arrive between the two
        // queries.
        let matching_response =
            async || Some(run_query(&query)).filter(|response| *response == run_query(&format!("{query} LIMIT 9999")));
        let response = testbed
            .wait_for("the same result from InfluxDB", matching_response)
            .await;
        assert!(
            response["results"][0]["series"][2]["values"][9].is_array(),
            "{response}"
        );
    }
}

/// Suspends the third node's InfluxDB while `meanwhile` runs. Checks that it is restarted and receives the points that
/// it missed.
pub(super) async fn check_influxdb_hang_leaves_no_gap(
    testbed: &mut Testbed,
    meanwhile: impl AsyncFnOnce(&mut Testbed),
) {
    let dir = testbed.test.cluster.node(3).data_dir.join("influxdb");
    let server = find(|process| process.working_dir().as_ref() == Some(&dir))[0];
    let mut frozen = FrozenProcesses::default();
    let since = conclave_runtime::clock::now().as_second();
    frozen.freeze(server);
    meanwhile(testbed).await;
    testbed
        .wait_for("the suspended InfluxDB to be killed", async || {
            (!server.is_running()).then_some(())
        })
        .await;
    let url = format!(
        "http://127.0.0.1:8086/query?u=admin&p={}",
        testbed.test.cluster.admin().password.expose()
    );
    let query = format!("SELECT value FROM /example_metric$/ WHERE time >= {since}s AND time < {since}s + 20s");
    let run_query = |node| curl(testbed, node, &url, &[("q", &query)]).1;
    let matching_response = async || Some(run_query(1)).filter(|response| *response == run_query(3));
    let response = testbed.wait_for("the missed points to arrive", matching_response).await;
    assert!(
        response["results"][0]["series"][0]["values"][0].is_array(),
        "{response}"
    );
}

/// Checks that every panel of the managers' dashboard has data.
pub(super) async fn check_manager_metrics(testbed: &Testbed) {
    let has_backlog = async || {
        let (_, page) = testbed.test.consul(1).get("/metrics").await?;
        page.contains("detail=\"broker.backlog\"").then_some(())
    };
    testbed
        .wait_for("the broker's backlog in the metrics", has_backlog)
        .await;
    let rest = testbed.test.cluster.node(1).rest.replace(
        "://",
        &format!("://admin:{}@", testbed.test.cluster.admin().password.expose()),
    );
    let now = conclave_runtime::clock::now().as_second();
    let start = (now - 900).to_string();
    let end = (now + 900).to_string();
    for (query, may_be_empty) in dashboard_queries("managers", "expr") {
        let selectors = query.matches("conclave_").count() + query.matches("process_").count();
        assert_eq!(query.matches("job=\"$job\"").count(), selectors, "{query}");
        let query = query.replace("$__rate_interval", "80s").replace("$job", "conclave");
        let form = [
            ("query", query.as_str()),
            ("start", &start),
            ("end", &end),
            ("step", "20"),
        ];
        let (status, response) = curl(
            testbed,
            1,
            &format!("{rest}/api/v3.1/metrics/api/v1/query_range"),
            &form,
        );
        assert!(
            status == 200 && (may_be_empty || response["data"]["result"][0]["values"][0][1].is_string()),
            "{query}: {response}"
        );
    }
    let get = async |path: &str| {
        call(
            &testbed.test.client(1),
            "GET",
            &format!("/api/v3.1/metrics/api/v1/{path}"),
            Value::Null,
        )
        .await
    };
    assert_eq!(
        get("query?query=last_over_time(up%5B5m%5D)").await.unwrap()["data"]["result"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    assert_eq!(get("query?query=1%2B1&time=4").await.unwrap()["data"]["result"][1], "2");
    assert!(
        get("label/__name__/values").await.unwrap()["data"]
            .as_array()
            .unwrap()
            .contains(&json!("conclave_ready"))
    );
    // Grafana's query editor sends these requests.
    for (path, data) in [
        ("labels?match[]=up&start=0", json!(["__name__", "instance", "job"])),
        ("series?match[]=up%7Bjob=%22other%22%7D", json!([])),
        ("rules", json!({"groups": []})),
        ("query_exemplars?query=up&start=0&end=9", json!([])),
        ("label/instance/values?limit=2", json!(["node1", "node2"])),
        ("label/instance/values?end=9", json!([])),
        (
            "series?match[]=%7B__name__=%22up%22,job=%22conclave%22,instance=%22node2%22,none!=%22a%22%7D",
            json!([{"__name__": "up", "instance": "node2", "job": "conclave"}]),
        ),
    ] {
        assert_eq!(get(path).await.unwrap()["data"], data, "{path}");
    }
    assert!(get("query?query=up&timeout=60s").await.is_ok());
    let ready = get("metadata?metric=conclave_ready").await.unwrap()["data"].take();
    assert_eq!(ready.as_object().unwrap().len(), 1, "{ready}");
    assert!(
        ready["conclave_ready"][0]["type"] == "gauge" && ready["conclave_ready"][0]["help"] != "",
        "{ready}"
    );
    assert!(get("status/buildinfo").await.unwrap()["data"]["version"].is_string());
    let limited = get(&format!(
        "query_range?query=last_over_time(up%5B5m%5D)&start={now}&end={end}&step=1d&limit=2&stats=all"
    ))
    .await;
    let limited = limited.unwrap()["data"].take();
    assert_eq!(limited["result"].as_array().unwrap().len(), 2, "{limited}");
    assert!(
        limited["stats"]["samples"]["totalQueryableSamples"].as_u64() >= Some(3),
        "{limited}"
    );
    // Downsampled data has the same maximum and the same last value as the raw samples.
    let memory = r#"process_resident_memory_bytes{instance=~"node[1-3]|/'"}"#;
    let earlier = (now - 30).to_string();
    for query in [
        format!("count(max_over_time({memory}[200h]) == quantile_over_time(1, {memory}[200h]))"),
        format!("count(last_over_time({memory}[200h]) == last_over_time({memory}[1h]))"),
    ] {
        let form = [("query", query.as_str()), ("time", &earlier)];
        let (_, response) = curl(testbed, 1, &format!("{rest}/api/v3.1/metrics/api/v1/query"), &form);
        assert_eq!(response["data"]["result"][0]["value"][1], "3", "{query}: {response}");
        assert_eq!(
            response["infos"],
            json!(["this long time range was downsampled to one sample per 360 s"])
        );
    }
    let rejection = get("query?query=hour()").await.unwrap_err();
    assert!(rejection.contains("the function hour is not supported"), "{rejection}");
}

pub(super) fn check_unsupported_clojure_policy_is_rejected(testbed: &Testbed) {
    let dir = testbed.test.dir().join("policy");
    std::fs::create_dir(&dir).unwrap();
    let blueprint = json!({
        "tosca_definitions_version": "cloudify_dsl_1_3",
        "node_types": {"t": {}},
        "node_templates": {"n": {"type": "t"}},
        "policy_types": {"own": {"source": "own.clj"}},
        "groups": {"g": {"members": ["n"], "policies": {"p": {"type": "own"}}}},
    });
    std::fs::write(dir.join("blueprint.yaml"), blueprint.to_string()).unwrap();
    std::fs::write(dir.join("own.clj"), "\n(throttle 1 60 process-policy-triggers)").unwrap();
    testbed.cfy.assert_fails(
        &[
            "blueprints",
            "upload",
            "-b",
            "policy",
            dir.join("blueprint.yaml").to_str().unwrap(),
        ],
        "groups.g.policies.p: own.clj: line 2: `throttle` is not supported. Set the type's source to",
    );
}
