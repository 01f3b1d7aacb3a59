//! Tests how each policy type processes points.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use conclave_policies::healing::MetricStatus;
use conclave_policies::{ContactLog, Engine, Firing, Instance, Point, Policy, PolicyError, parse_policies};
use proptest::prelude::*;
use serde_json::{Value, json};

/// Builds a policy from the name of a built-in type or from Riemann source code.
fn policy(source: &str, properties: &Value) -> Result<Policy, PolicyError> {
    let parameters =
        json!({"workflow": "heal", "workflow_parameters": {"of": [{"get_property": ["SELF", "node_id"]}]}});
    let declaration =
        json!({"type": "t", "properties": properties, "triggers": {"go": {"type": "w", "parameters": parameters}}});
    let plan = json!({
        "groups": {"outer": {"members": ["inner"], "policies": {"p": declaration}}, "inner": {"members": ["vm"]}},
        "policy_types": {"t": {"source": if source.starts_with("conclave:") { source } else { "own.clj" }}},
        "policy_triggers": {"w": {"source": "file:///opt/manager/resources/cloudify/triggers/execute_workflow.clj"}},
    });
    parse_policies(
        &plan,
        Some(&json!({"limit": 10})),
        &HashMap::from([("own.clj", source.to_owned())]),
    )
    .remove(0)
}

fn instances(is_started: bool) -> BTreeMap<String, Instance> {
    ["a", "b"]
        .map(|id| {
            (
                id.to_owned(),
                Instance {
                    node: "vm".into(),
                    host: id.into(),
                    is_started,
                },
            )
        })
        .into()
}

fn engine(source: &str, properties: &Value) -> Engine {
    let mut engine = Engine::new(vec![policy(source, properties).unwrap()]);
    engine.set_instances(instances(true));
    engine
}

fn point(instance: &str, metric: f64) -> Point<'_> {
    Point {
        node_id: instance.into(),
        service: "d.cpu".into(),
        metric: Some(metric),
        ..Point::default()
    }
}

/// Returns the seconds at which the policy fires. One value is sent per second, and the senders alternate.
fn firing_times(source: &str, properties: &Value, senders: &[&str], values: &[i32]) -> Vec<u32> {
    let mut engine = engine(source, properties);
    let sent = (0..).zip(values.iter().zip(senders.iter().cycle()));
    sent.filter(|(at, (value, sender))| {
        !engine
            .process_point((*at).into(), &point(sender, (**value).into()))
            .is_empty()
    })
    .map(|(at, _)| at)
    .collect()
}

#[test]
fn threshold_is_inclusive_and_waits_for_stability_time() {
    let with = |name: &str, value: Value| {
        json!({
            "service": ".*cpu",
            "threshold": {"get_input": "limit"},
            "stability_time": 5,
            name: value,
        })
    };
    let threshold = |properties, values: &[i32]| firing_times("conclave:threshold", &properties, &["a"], values);
    assert_eq!(threshold(with("stability_time", json!(0)), &[9, 10]), [1]);
    assert_eq!(
        threshold(
            with("upper_bound", json!(true)),
            &[10, 10, 10, 10, 0, 10, 10, 10, 10, 10, 10, 10]
        ),
        [10]
    );
    assert_eq!(threshold(with("upper_bound", json!("False")), &[10; 11]), [5, 10]);
    assert!(
        threshold(with("service", json!("cpu")), &[10; 11]).is_empty(),
        "the whole name has to match"
    );
    let alternating = |operates_on_group| {
        firing_times(
            "conclave:threshold",
            &with("policy_operates_on_group", json!(operates_on_group)),
            &["a", "b"],
            &[20, 0].repeat(5),
        )
    };
    assert_eq!((alternating(false), alternating(true)), (vec![6], vec![]));
}

#[test]
fn ewma_and_moving_average_smooth_values() {
    let ewma = |is_upper, values: &[i32]| {
        firing_times(
            "conclave:ewma_stabilized",
            &json!({"service": ".*", "threshold": 10, "upper_bound": is_upper}),
            &["a"],
            values,
        )
    };
    assert_eq!(
        (ewma(true, &[8, 20]), ewma(true, &[19, 1]), ewma(false, &[16, 16, 2])),
        (vec![1], vec![], vec![2])
    );
    assert_scales_by_moving_average("conclave:moving_average");
}

/// The file is `policies/scale.clj` of Cloudify's auto-scaling example blueprints, so it is not in this repository.
#[test]
#[ignore = "needs CONCLAVE_CORPUS; deploy/test runs it when the corpus has the file"]
fn public_scaling_policy_becomes_moving_average() {
    let corpus = std::env::var("CONCLAVE_CORPUS").expect("set CONCLAVE_CORPUS to the public corpus");
    let file = format!("{corpus}/resources/policies/scale.clj");
    let public = std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("failed to read {file}: {error}"));
    assert_scales_by_moving_average(&public);
    assert!(policy(&public.replace("(apply +", "(apply max"), &json!({})).is_err());
}

fn assert_scales_by_moving_average(source: &str) {
    let average = |direction, limit| {
        let properties = json!({
            "service_selector": "cpu",
            "scale_threshold": 10,
            "moving_window_size": 3,
            "scale_direction": direction,
            "scale_limit": limit,
        });
        firing_times(source, &properties, &["a", "b"], &[18, 0, 18, 0, 18, 8, 18])
            .first()
            .copied()
    };
    assert_eq!(
        [average("<", 3), average("<", 2), average(">", 1), average(">", 2)],
        [Some(5), None, Some(3), None]
    );
}

#[test]
fn host_failure_tracks_the_matching_services() {
    let properties = json!({"service": ["cpu", "unheard"], "timeout": 30});
    let mut log = ContactLog::new(&[policy("conclave:host_failure", &properties).unwrap()]);
    log.record(1.0, 0.0, &point("a", 0.0));
    let other_service = Point {
        service: "d.memory".into(),
        ..point("b", 0.0)
    };
    log.record(1.0, 0.0, &other_service);
    assert!(log.contact("b").is_some() && log.next_due(0, "b").is_none());
    let due = log.next_due(0, "a").unwrap();
    assert_eq!(due.status(30.0), MetricStatus::Current);
    assert_eq!(due.status(31.0), MetricStatus::Overdue);

    let firing = Firing::new(&log.policies()[0], "vm", "a", &point("a", 0.0));
    assert_eq!(firing.event["diagnose"], "heart-beat-failure");
    assert_eq!(firing.policy.triggers[0].parameters(&firing.event)["of"], json!(["a"]));
}

#[test]
fn a_backlog_is_stale_but_a_wrong_host_clock_is_not() {
    for clock_error in [0, -90, 90, -1_000_000, 1_000_000] {
        let mut log = ContactLog::new(&[]);
        let mut is_stale = |arrival: i32, sent: i32| {
            let timed = Point {
                time: Some((sent + clock_error).into()),
                ..point("a", 0.0)
            };
            log.record(arrival.into(), arrival.into(), &timed)
        };
        is_stale(0, 0);
        assert!(!is_stale(10, 10), "{clock_error}");
        for step in 0..50 {
            assert!(
                is_stale(1000 + step, 20 + 10 * step),
                "{clock_error}: point {step} of the backlog"
            );
        }
        assert!(!is_stale(1100, 1100), "{clock_error}");
        // The host's clock is set back.
        is_stale(1110, 610);
        assert!(!is_stale(1120, 620), "{clock_error}");
    }
}

#[test]
fn moving_average_takes_its_interval_from_cooldown_time() {
    let mut properties = json!({
        "service_selector": "cpu",
        "scale_threshold": 10,
        "scale_limit": 3,
        "interval_between_workflows": 7,
    });
    let interval = |properties: &Value| policy("conclave:moving_average", properties).unwrap().interval;
    assert_eq!(Duration::from_secs_f64(interval(&properties)), Duration::from_secs(60));
    properties["cooldown_time"] = json!(90);
    assert_eq!(Duration::from_secs_f64(interval(&properties)), Duration::from_secs(90));
}

#[test]
fn policy_fires_for_an_unstarted_instance_only_if_it_does_not_require_a_started_node() {
    for (setting, needs_started) in [(Value::Null, true), (json!(true), true), (json!(false), false)] {
        let properties = json!({"service": ".*cpu", "threshold": 10, "is_node_started_before_workflow": setting});
        let policy = policy("conclave:threshold", &properties).unwrap();
        assert_eq!(policy.needs_started, needs_started, "{properties}");
        let mut engine = Engine::new(vec![policy]);
        let is_started = false;
        engine.set_instances(instances(is_started));
        let firings = engine.process_point(1.0, &point("a", 99.0));
        assert_eq!(firings.len(), usize::from(!needs_started), "{properties}");
    }
}

#[test]
fn translates_streams_and_rejects_unsupported_forms_with_line_number() {
    let edges = r#"; Once for each rise.
        (let [rise (changed-state {:init "low"} (where (state "high") process-policy-triggers))]
          (where (and (service #"{{ what }}") (not (expired? event)))
            (where ({{sign}} {{limit}} metric) (with :state "high" rise) (else (with :state "low" rise index)))))"#;
    let properties = json!({"what": "cpu", "sign": "<", "limit": 3});
    assert_eq!(
        firing_times(edges, &properties, &["a"], &[3, 4, 4, 4, 4, 4, 4, 4, 0, 9]),
        [1, 9]
    );
    let doubling = format!("(let [a index {}] a)", "a (sdo a a) ".repeat(60));
    for (source, expected) in [
        (
            "(where (metric 1)\n (fn [e] e))",
            "own.clj: line 2: `fn` is not supported. Set the type's source to",
        ),
        ("(where (metric {{other}}) index)", "no property other"),
        (
            "(where (expired? event) process-policy-triggers)",
            "conclave:host_failure",
        ),
        ("\n(sdo", "line 2: this bracket is not closed"),
        (&doubling, "more than 500 streams"),
        (&"(".repeat(9999), "nested too deeply"),
        ("conclave:threshold", "groups.outer.policies.p: threshold: a number"),
    ] {
        let error = policy(source, &properties).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// A regular expression for sequences of Clojure tokens.
const SOURCE_PATTERN: &str = concat!(
    r##"([()\[\]{}"#;\\é] ?|where |let |with |"##,
    r":state |:init |changed-state |metric |< |1 |\{\{a\}\}|else ){0,30}",
);

proptest! {
    #[test]
    fn arbitrary_source_is_translated_or_rejected(text in SOURCE_PATTERN) {
        match policy(&text, &json!({"a": 1})) {
            Ok(_) => {
                let firings = firing_times(&text, &json!({"a": 1}), &["a"], &[0, 1]);
                prop_assert!(firings.is_empty(), "a source without triggers must not fire");
            }
            Err(error) => prop_assert!(error.to_string().contains("own.clj"), "{error}"),
        }
    }
}
