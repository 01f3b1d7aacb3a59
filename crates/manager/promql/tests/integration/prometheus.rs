//! Compares query results with those of a real Prometheus server that has the same samples.

use std::fmt::Write;
use std::process::{Command, Stdio};

use conclave_promql::{NAME_LABEL, Query, Series, Steps};
use conclave_testkit::{TestServer, free_port, wait_until};
use serde_json::Value;

const START: i64 = 1_700_000_000_000;
const SCRAPES: i64 = 180;

/// Returns half an hour of samples from three nodes. The second node restarts, and the third is down for three minutes.
fn sample_series() -> Vec<Series> {
    let mut all = Vec::new();
    for (node, instance) in (0_i64..).zip(["a", "b", "c"]) {
        let mut add = |name: &str, label: Option<(&str, &str)>, value: &dyn Fn(i64) -> f64| {
            let labels = [(NAME_LABEL, name), ("instance", instance)].into_iter().chain(label);
            let scrapes = (0..SCRAPES).filter(|scrape| node != 2 || !(60..78).contains(scrape));
            all.push(Series {
                labels: labels
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .collect(),
                // Samples never fall on a whole second, because Prometheus versions differ on whether a window includes
                // its start.
                samples: scrapes
                    .map(|scrape| (START + scrape * 10_000 + 250 + scrape * 7 % 5 * 125, value(scrape)))
                    .collect(),
            });
        };
        let age = |scrape: i64| {
            (if node == 1 && scrape >= 100 {
                scrape - 100
            } else {
                scrape + 500
            }) as f64
        };
        add("leads", None, &|scrape| f64::from(scrape / 50 % 3 == node));
        add("version", Some(("release", &format!("1.{node}"))), &|_| 1.0);
        add("level", None, &|scrape| {
            ((scrape * (node + 3)) as f64 / 17.0 + node as f64).sin() * 40.0
        });
        for (code, weight) in [("200", 9.0), ("500", 0.5)] {
            add("requests", Some(("code", code)), &|scrape| {
                age(scrape).powf(1.1 + node as f64 / 10.0) * weight
            });
        }
        for (bound, weight) in [("0.1", 3.0), ("1", 8.0 - node as f64), ("10", 9.0), ("+Inf", 10.0)] {
            add("took_bucket", Some(("le", bound)), &|scrape| age(scrape) * weight);
        }
    }
    all
}

struct Prometheus {
    _server: TestServer,
    url: String,
    _dir: tempfile::TempDir,
}

impl Prometheus {
    fn start(all: &[Series]) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let mut text = String::new();
        for series in all {
            let labels = series.labels.iter().filter(|(name, _)| *name != NAME_LABEL);
            let labels = Vec::from_iter(labels.map(|(name, value)| format!("{name}={value:?}"))).join(",");
            for (time, value) in &series.samples {
                writeln!(
                    text,
                    "{}{{{labels}}} {value} {}",
                    series.labels[NAME_LABEL],
                    *time as f64 / 1000.0
                )
                .expect("writing to a String cannot fail");
            }
        }
        std::fs::write(dir.path().join("samples"), text + "# EOF\n").expect("the samples are written");
        std::fs::write(dir.path().join("empty.yml"), "").expect("the configuration is written");
        let loaded = Command::new("promtool")
            .args(["tsdb", "create-blocks-from", "openmetrics", "samples", "data"])
            .current_dir(&dir)
            .output();
        let loaded = loaded.expect("the package prometheus is installed");
        assert!(loaded.status.success(), "{loaded:?}");
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new("prometheus");
        command
            .args([
                "--config.file=empty.yml",
                "--storage.tsdb.path=data",
                "--query.lookback-delta=30s",
                "--web.listen-address",
                &address,
            ])
            .current_dir(&dir)
            .stderr(Stdio::null());
        let started = Self {
            _server: TestServer::spawn(&mut command),
            url: format!("http://{address}/api/v1"),
            _dir: dir,
        };
        wait_until("Prometheus startup", || {
            started.request("query", &["query=1".into()])["status"] == "success"
        });
        started
    }

    fn request(&self, path: &str, form: &[String]) -> Value {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--noproxy",
            "*",
            "--max-time",
            "60",
            &format!("{}/{path}", self.url),
        ]);
        curl.args(form.iter().flat_map(|field| ["--data-urlencode", field]));
        serde_json::from_slice(&curl.output().expect("curl runs").stdout).unwrap_or_default()
    }
}

/// Returns the first difference between two results that is larger than a rounding error.
fn difference(ours: &Value, theirs: &Value) -> Option<String> {
    let number = |value: &Value| value.as_str()?.parse::<f64>().ok();
    match (ours, theirs, number(ours).zip(number(theirs))) {
        _ if ours == theirs => None,
        (_, _, Some((ours, theirs))) if (ours - theirs).abs() <= 1e-9 * ours.abs().max(1.0) => None,
        (Value::Array(ours), Value::Array(theirs), _) if ours.len() == theirs.len() => ours
            .iter()
            .zip(theirs)
            .find_map(|(ours, theirs)| difference(ours, theirs)),
        (Value::Object(ours), Value::Object(theirs), _)
            if ours.keys().all(|key| theirs.contains_key(key)) && ours.len() == theirs.len() =>
        {
            ours.iter().find_map(|(key, ours)| difference(ours, &theirs[key]))
        }
        _ => Some(format!("{:.200} is not {:.200}", ours.to_string(), theirs.to_string())),
    }
}

#[test]
fn results_match_prometheus() {
    let all = sample_series();
    let prometheus = Prometheus::start(&all);
    let start = START / 1000 - 60;
    let end = START / 1000 + 1900;
    let at = START / 1000 + 1030;
    let mut mismatches = Vec::new();
    for text in include_str!("../expressions.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (text, is_rejected) = text
            .strip_prefix("refused: ")
            .map_or((text, false), |text| (text, true));
        for (path, steps, mut form) in [
            ("query", Steps::at(at * 1000), vec![format!("time={at}")]),
            (
                "query_range",
                Steps::between(start * 1000, end * 1000, 7000).unwrap(),
                vec![format!("start={start}"), format!("end={end}"), "step=7".into()],
            ),
        ] {
            form.push(format!("query={text}"));
            let mut theirs = prometheus.request(path, &form);
            let ours = Query::parse(text, steps)
                .and_then(|query| query.evaluate(&vec![all.clone(); query.selections().len()]));
            let Ok(ours) = ours else {
                let is_expected = theirs["status"] == "error" && (is_rejected || text.ends_with(']'));
                mismatches.extend((!is_expected).then(|| format!("{path} {text}: {ours:?}")));
                continue;
            };
            let mut ours = serde_json::to_value(ours).unwrap();
            for data in [&mut ours, &mut theirs["data"]] {
                // The order of series is only defined for the sort functions.
                if data["resultType"] == "vector" && !text.starts_with("sort") {
                    data["result"]
                        .as_array_mut()
                        .unwrap()
                        .sort_by_key(|series| series["metric"].to_string());
                }
            }
            assert!(
                !is_rejected && (path == "query" || ours["result"][0].is_object() || text.contains("nothing")),
                "{text} returns no data"
            );
            mismatches
                .extend(difference(&ours, &theirs["data"]).map(|difference| format!("{path} {text}: {difference}")));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
