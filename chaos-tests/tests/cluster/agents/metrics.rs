//! Metrics, as dashboards ask for them.

use std::process::Command;

use conclave_chaos_tests::frozen::Frozen;
use conclave_chaos_tests::{call, package_dir};
use conclave_runtime::process::find;
use serde_json::{Value, json};

use super::{Site, text};

/// Status and answer of a request that is made on a manager's own machine.
fn curl(site: &Site, node: u8, url: &str, form: &[(&str, &str)]) -> (u16, Value) {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", site.hosts.namespace(node).display()));
    command
        .args(["curl", "-s", "--noproxy", "*", "-w", "%{http_code}", url, "--cacert"])
        .arg(site.test.cluster.ca_file());
    command.args(
        form.iter()
            .flat_map(|(name, value)| ["--data-urlencode".to_owned(), format!("{name}={value}")]),
    );
    let output = String::from_utf8(command.output().unwrap().stdout).unwrap();
    let (body, status) = output.split_at(output.len() - 3);
    (status.parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
}

fn queries(dashboard: &str, key: &str) -> Vec<String> {
    let dashboard: Value = serde_json::from_slice(
        &std::fs::read(package_dir().join(format!("../deploy/grafana/{dashboard}.json"))).unwrap(),
    )
    .unwrap();
    dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .map(|panel| text(&panel["targets"][0][key]))
        .collect()
}

pub(super) async fn are_on_every_node(site: &Site) {
    let password = &site.test.cluster.admin().password;
    let ask = |node, login: &str, db: &str, q: &str| {
        curl(
            site,
            node,
            &format!("http://127.0.0.1:8086/query?{login}"),
            &[("db", db), ("q", q)],
        )
    };
    let admin = format!("u=admin&p={password}");
    let series = |node, q: &str| {
        ask(node, &admin, "cloudify", q).1["results"][0]["series"]
            .get(0)
            .cloned()
    };
    let host = text(&site.instance("shop", "application_host").await["id"]);
    for node in 1..=3 {
        let query = format!("SELECT last(value) FROM \"shop.application_host.{host}.example_my_example_metric\"");
        assert_eq!(
            site.until("a heartbeat", async || series(node, &query)).await["values"][0][1],
            42
        );
        assert_eq!(
            site.until("a plugin's point", async || series(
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
    for query in queries("hosts", "query") {
        let query = query
            .replace("$timeFilter", "time > now() - 5m")
            .replace("$__interval", "10s")
            .replace("${deployment:regex}", "shop");
        site.until(&query, async || series(1, &query)).await;
    }

    site.ask("POST", "tenants/others", json!({})).await;
    site.ask(
        "PUT",
        "users",
        json!({"username": "eve", "password": "of-others-1", "role": "default"}),
    )
    .await;
    site.ask(
        "PUT",
        "tenants/users",
        json!({"username": "eve", "tenant_name": "others", "role": "viewer"}),
    )
    .await;
    let eve = |db, q| ask(1, "u=eve&p=of-others-1", db, q);
    assert_eq!(
        eve("others", "SELECT * FROM /.*/"),
        (200, json!({"results": [{"statement_id": 0}]}))
    );
    let databases = |login: &str| ask(1, login, "", "show  DATABASES;").1["results"][0]["series"][0]["values"].take();
    assert_eq!(databases("u=eve&p=of-others-1"), json!([["_managers"], ["others"]]));
    assert_eq!(
        databases(&admin),
        json!([["_managers"], ["cloudify"], ["default_tenant"], ["others"]])
    );
    for (db, query) in [
        ("default_tenant", "SHOW MEASUREMENTS"),
        ("others", "SHOW USERS"),
        ("others", "DELETE FROM a"),
        ("others", "SELECT * FROM default_tenant..a"),
    ] {
        let (status, answer) = eve(db, query);
        assert!(status == 403 && answer["error"].is_string(), "{query}: {answer}");
    }
    assert_eq!(ask(1, "", "cloudify", "SHOW MEASUREMENTS").0, 401);
}

/// Rollups answer what InfluxDB would: of points that came at once, of those that go on coming, and after managers have died.
pub(super) async fn a_day_is_recalled(site: &Site) {
    let url = format!(
        "http://127.0.0.1:8086/query?u=admin&p={}",
        site.test.cluster.admin().password
    );
    let minute = conclave_runtime::clock::now().as_second() / 60;
    let (day, noon) = (minute - 1440, minute - 700);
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
        let ask = |query: &str| curl(site, node, &url, &[("q", query), ("epoch", epoch)]).1;
        let recalled = async || {
            let status = site.test.client(node).get_status("/v1/cluster/status").await.ok()?;
            status["nodes"][usize::from(node - 1)]["report"]["parts"]["metrics"]["details"]["recalled"].as_u64()
        };
        site.until(&query, async || {
            ask(&query);
            recalled().await.filter(|count| *count > 0)
        })
        .await;
        // The limit is more than rollups understand. A point may come between the two.
        let alike = async || Some(ask(&query)).filter(|answer| *answer == ask(&format!("{query} LIMIT 9999")));
        let answer = site.until("the same from InfluxDB", alike).await;
        assert!(answer["results"][0]["series"][2]["values"][9].is_array(), "{answer}");
    }
}

/// The InfluxDB of the third node hangs while something else is tested: it is replaced, and gets the points of that time.
pub(super) async fn a_hang_leaves_no_gap(site: &mut Site, meanwhile: impl AsyncFnOnce(&mut Site)) {
    let folder = site.test.cluster.node(3).data_dir.join("influxdb");
    let server = find(|process| process.working_dir().as_ref() == Some(&folder))[0];
    let (mut frozen, since) = (Frozen::default(), conclave_runtime::clock::now().as_second());
    frozen.freeze(server);
    meanwhile(site).await;
    site.until("its end", async || (!server.is_running()).then_some(()))
        .await;
    let url = format!(
        "http://127.0.0.1:8086/query?u=admin&p={}",
        site.test.cluster.admin().password
    );
    let query = format!("SELECT value FROM /example_metric$/ WHERE time >= {since}s AND time < {since}s + 20s");
    let ask = |node| curl(site, node, &url, &[("q", &query)]).1;
    let alike = async || Some(ask(1)).filter(|answer| *answer == ask(3));
    let answer = site.until("the points of that time", alike).await;
    assert!(answer["results"][0]["series"][0]["values"][0].is_array(), "{answer}");
}

/// Every panel of the managers' dashboard shows something.
pub(super) async fn managers_measure_themselves(site: &Site) {
    let rest = site
        .test
        .cluster
        .node(1)
        .rest
        .replace("://", &format!("://admin:{}@", site.test.cluster.admin().password));
    let now = conclave_runtime::clock::now().as_second();
    let (start, end) = ((now - 900).to_string(), (now + 900).to_string());
    for query in queries("managers", "expr") {
        let query = query.replace("$__rate_interval", "80s");
        let form = [
            ("query", query.as_str()),
            ("start", &start),
            ("end", &end),
            ("step", "20"),
        ];
        let (status, answer) = curl(site, 1, &format!("{rest}/api/v3.1/metrics/api/v1/query_range"), &form);
        assert!(
            status == 200 && answer["data"]["result"][0]["values"][0][1].is_string(),
            "{query}: {answer}"
        );
    }
    let get = async |path: &str| {
        call(
            &site.test.client(1),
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
    // What Grafana's editor asks for.
    for (path, data) in [
        ("labels?match[]=up&start=0", json!(["__name__", "instance"])),
        ("label/instance/values?limit=2", json!(["node1", "node2"])),
        ("label/instance/values?end=9", json!([])),
        (
            "series?match[]=%7B__name__=%22up%22,instance=%22node2%22,none!=%22a%22%7D",
            json!([{"__name__": "up", "instance": "node2"}]),
        ),
    ] {
        assert_eq!(get(path).await.unwrap()["data"], data, "{path}");
    }
    assert!(get("query?query=up&timeout=60s").await.is_ok());
    // What is thinned has the same peak and the same end as all samples have.
    let (memory, earlier) = (
        r#"process_resident_memory_bytes{instance=~"node[1-3]|/'"}"#,
        (now - 30).to_string(),
    );
    for query in [
        format!("count(max_over_time({memory}[200h]) == quantile_over_time(1, {memory}[200h]))"),
        format!("count(last_over_time({memory}[200h]) == last_over_time({memory}[1h]))"),
    ] {
        let form = [("query", query.as_str()), ("time", &earlier)];
        let (_, answer) = curl(site, 1, &format!("{rest}/api/v3.1/metrics/api/v1/query"), &form);
        assert_eq!(answer["data"]["result"][0]["value"][1], "3", "{query}: {answer}");
        assert_eq!(
            answer["infos"],
            json!(["this long time range was downsampled to one sample per 360 s"])
        );
    }
    let refusal = get("query?query=hour()").await.unwrap_err();
    assert!(refusal.contains("the function hour is not supported"), "{refusal}");
}

pub(super) fn a_program_is_no_policy(site: &Site) {
    let folder = site.test.dir().join("policy");
    std::fs::create_dir(&folder).unwrap();
    let blueprint = json!({
        "tosca_definitions_version": "cloudify_dsl_1_3", "node_types": {"t": {}}, "node_templates": {"n": {"type": "t"}},
        "policy_types": {"own": {"source": "own.clj"}}, "groups": {"g": {"members": ["n"], "policies": {"p": {"type": "own"}}}},
    });
    std::fs::write(folder.join("blueprint.yaml"), blueprint.to_string()).unwrap();
    std::fs::write(folder.join("own.clj"), "\n(throttle 1 60 process-policy-triggers)").unwrap();
    site.cfy.refuses(
        &[
            "blueprints",
            "upload",
            "-b",
            "policy",
            folder.join("blueprint.yaml").to_str().unwrap(),
        ],
        "groups.g.policies.p: own.clj: line 2: `throttle` is not supported. Set the type's source to",
    );
}
