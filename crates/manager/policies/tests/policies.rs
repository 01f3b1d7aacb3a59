//! What each kind of policy makes of points, by examples and in simulated clusters.

#![allow(clippy::unwrap_used, reason = "a test fails where something is not as it should be")]

use std::collections::{BTreeMap, HashMap};

use conclave_policies::{Engine, Instance, Point, Policy, PolicyError, read};
use proptest::prelude::*;
use serde_json::{Value, json};

/// Of a built-in type, or of this text in Riemann's language.
fn policy(source: &str, properties: &Value) -> Result<Policy, PolicyError> {
    let parameters =
        json!({"workflow": "heal", "workflow_parameters": {"of": [{"get_property": ["SELF", "node_id"]}]}});
    let given =
        json!({"type": "t", "properties": properties, "triggers": {"go": {"type": "w", "parameters": parameters}}});
    let plan = json!({
        "groups": {"outer": {"members": ["inner"], "policies": {"p": given}}, "inner": {"members": ["vm"]}},
        "policy_types": {"t": {"source": if source.starts_with("conclave:") { source } else { "own.clj" }}},
        "policy_triggers": {"w": {"source": "file:///opt/manager/resources/cloudify/triggers/execute_workflow.clj"}},
    });
    read(
        &plan,
        Some(&json!({"limit": 10})),
        &HashMap::from([("own.clj", source.to_owned())]),
    )
    .remove(0)
}

fn instances(is_started: bool, has_agent: bool) -> BTreeMap<String, Instance> {
    ["a", "b"]
        .map(|id| {
            (
                id.to_owned(),
                Instance {
                    node: "vm".into(),
                    host: id.into(),
                    is_started,
                    has_agent,
                },
            )
        })
        .into()
}

fn engine(source: &str, properties: &Value, now: f64) -> Engine {
    let mut engine = Engine::new(vec![policy(source, properties).unwrap()]);
    engine.set_instances(now, instances(true, true));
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

/// The seconds in which it fires; the instances send one value a second, in turn.
fn fired(source: &str, properties: &Value, senders: &[&str], values: &[i32]) -> Vec<u32> {
    let mut engine = engine(source, properties, 0.0);
    let sent = (0..).zip(values.iter().zip(senders.iter().cycle()));
    sent.filter(|(at, (value, sender))| {
        !engine
            .take((*at).into(), &point(sender, (**value).into()), false)
            .is_empty()
    })
    .map(|(at, _)| at)
    .collect()
}

#[test]
fn thresholds_are_inclusive_and_wait_until_a_breach_is_stable() {
    let with = |name: &str, value: Value| json!({"service": ".*cpu", "threshold": {"get_input": "limit"}, "stability_time": 5, name: value});
    let threshold = |properties, values: &[i32]| fired("conclave:threshold", &properties, &["a"], values);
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
    let in_turn = |is_on_group| {
        fired(
            "conclave:threshold",
            &with("policy_operates_on_group", json!(is_on_group)),
            &["a", "b"],
            &[20, 0].repeat(5),
        )
    };
    assert_eq!((in_turn(false), in_turn(true)), (vec![6], vec![]));
    assert!(
        engine("conclave:threshold", &with("stability_time", json!(0)), 0.0)
            .take(0.0, &point("a", 99.0), true)
            .is_empty()
    );
}

#[test]
fn means_smooth_what_is_sent() {
    let ewma = |is_upper, values: &[i32]| {
        fired(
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
    let average = |sign, limit| {
        let properties = json!({"service_selector": "cpu", "scale_threshold": 10, "moving_window_size": 3, "scale_direction": sign, "scale_limit": limit});
        fired(source, &properties, &["a", "b"], &[18, 0, 18, 0, 18, 8, 18])
            .first()
            .copied()
    };
    assert_eq!(
        [average("<", 3), average("<", 2), average(">", 1), average(">", 2)],
        [Some(5), None, Some(3), None]
    );
}

#[test]
fn who_never_reports_is_noticed_if_he_could() {
    for (is_started, has_agent, count) in [(true, true, 2), (false, true, 0), (true, false, 0)] {
        let mut engine = engine("conclave:host_failure", &json!({"service": ["cpu"]}), 0.0);
        engine.set_instances(1.0, instances(is_started, has_agent));
        assert!(engine.tick(59.0).is_empty());
        let firings = engine.tick(60.0);
        assert_eq!(firings.len(), count);
        for firing in firings {
            assert_eq!(firing.event["diagnose"], "heart-beat-failure");
            assert_eq!(
                firing.policy.triggers[0].parameters(&firing.event)["of"],
                json!([firing.instance])
            );
        }
    }
}

#[test]
fn streams_are_translated_and_the_rest_is_refused_with_its_line() {
    let edges = r#"; Once for each rise.
        (let [rise (changed-state {:init "low"} (where (state "high") process-policy-triggers))]
          (where (and (service #"{{ what }}") (not (expired? event)))
            (where ({{sign}} {{limit}} metric) (with :state "high" rise) (else (with :state "low" rise index)))))"#;
    let properties = json!({"what": "cpu", "sign": "<", "limit": 3});
    assert_eq!(
        fired(edges, &properties, &["a"], &[3, 4, 4, 4, 4, 4, 4, 4, 0, 9]),
        [1, 9]
    );
    let doubling = format!("(let [a index {}] a)", "a (sdo a a) ".repeat(60));
    for (source, said) in [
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
        assert!(error.contains(said), "{error}");
    }
}

proptest! {
    #[test]
    fn any_text_is_translated_or_refused(text in r##"([()\[\]{}"#;\\é] ?|where |let |with |:state |:init |changed-state |metric |< |1 |\{\{a\}\}|else ){0,30}"##) {
        match policy(&text, &json!({"a": 1})) {
            Ok(_) => prop_assert!(fired(&text, &json!({"a": 1}), &["a"], &[0, 1]).is_empty(), "it names no trigger"),
            Err(error) => prop_assert!(error.to_string().contains("own.clj"), "{error}"),
        }
    }

    /// Two managers watch, and lose points. Either may die at any time; the one that takes its place begins with nothing.
    #[test]
    fn a_dead_host_is_noticed_in_time_whichever_watcher_dies(
        death in 1_u32..300,
        (victim, failover) in (0_usize..2, 0_u32..400),
        gaps in prop::collection::vec([1_u32..60, 1_u32..60], 400),
    ) {
        let watcher = |now: u32| engine("conclave:host_failure", &json!({"service": ["cpu", "unheard"]}), now.into());
        let (mut watchers, mut next, mut last) = ([watcher(0), watcher(0)], [0, 0], [0, 0]);
        let mut noticed = None;
        for (now, gaps) in (0..).zip(gaps) {
            if now == failover {
                watchers[victim] = watcher(now);
            }
            for (number, watcher) in watchers.iter_mut().enumerate() {
                if now == next[number] {
                    next[number] += gaps[number];
                    watcher.take(now.into(), &point("b", 0.0), false);
                    if now < death {
                        watcher.take(now.into(), &point("a", 0.0), false);
                        last[number] = now;
                    }
                }
                for firing in watcher.tick(now.into()) {
                    prop_assert!(firing.instance == "a" && now >= death && now >= last[number] + 60);
                    noticed.get_or_insert(now);
                }
            }
        }
        prop_assert!(noticed.is_some_and(|at| at <= last[1 - victim] + 60));
    }
}
