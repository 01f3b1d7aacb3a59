//! Tests for unsupported features, query limits and the downsampling of long time ranges.

use conclave_promql::{DownsampleMethod, Downsampling, NAME_LABEL, Query, Series, Steps};
use proptest::prelude::*;

const HOUR: i64 = 3_600_000;

fn hours(count: i64) -> Steps {
    Steps::between(1000 * HOUR, (1000 + count) * HOUR, count * HOUR / 1000).expect("a thousand steps")
}

fn series(count: usize, samples: i64) -> Vec<Series> {
    let one = |number: usize| Series {
        labels: [(NAME_LABEL.into(), "a".into()), ("b".into(), number.to_string())].into(),
        samples: (0..samples)
            .map(|sample| (1000 * HOUR + sample * 10_000, sample as f64))
            .collect(),
    };
    (0..count).map(one).collect()
}

#[test]
fn unsupported_features_are_rejected_by_name() {
    for (text, expected) in [
        ("rate(a[5m:1m])", "a subquery is not supported"),
        ("a @ 5", "the modifier @ is not supported"),
        ("count_values('b', a)", "count_values is not supported"),
        ("hour()", "the function hour is not supported"),
        (
            "absent_over_time(a[1m])",
            "the function absent_over_time is not supported",
        ),
        ("a atan2 a", "the operator atan2 is not supported"),
        ("a + fill(0) b", "the modifier fill is not supported"),
        ("a{b='c' or d='e'}", "`or` between matchers is not supported"),
        ("a offset 200y", "must not exceed 100 years"),
        (
            &format!("a{{{}}}", "b!~'c',".repeat(13)),
            "more than 12 regular expressions",
        ),
        ("a[1m]", "apply a function"),
        ("sum(", "in `sum(`"),
    ] {
        let error = Query::parse(text, hours(1)).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn deeply_nested_queries_do_not_overflow_the_stack() {
    for (before, after) in [
        ("(", ")"),
        ("-", ""),
        ("a+", ""),
        ("a^", ""),
        ("-(", ")"),
        ("ln(", ")"),
        ("sum(", ")"),
    ] {
        let times = 2040 / (before.len() + after.len());
        let text = format!("abs({}a{})", before.repeat(times), after.repeat(times));
        let error = Query::parse(&text, hours(1)).err().map(|error| error.to_string());
        assert!(
            error.is_none_or(|error| error.contains("must not nest more than")),
            "{before}"
        );
    }
    assert!(
        Query::parse(&"(".repeat(3000), hours(1))
            .unwrap_err()
            .to_string()
            .contains("must not exceed")
    );
}

#[test]
fn queries_over_limits_are_rejected() {
    let error = |text, data| {
        Query::parse(text, hours(100))
            .unwrap()
            .evaluate(&[data])
            .unwrap_err()
            .to_string()
    };
    assert!(error("last_over_time(a[1y])", series(2001, 1)).contains("2000000 values"));
    assert!(error("last_over_time(a[1y])", series(9, 36_000)).contains("samples in its windows"));
    assert!(error("a or (a or (a or (a or a)))", series(900, 1)).contains("selector values in total"));
    let many = Vec::from_iter((0..21).map(|number| format!("a{number}"))).join("+");
    assert!(
        Query::parse(&many, hours(1))
            .unwrap_err()
            .to_string()
            .contains("20 selectors")
    );
    assert!(
        Steps::between(0, 11_000, 1)
            .unwrap_err()
            .to_string()
            .contains("11000 steps")
    );
}

#[test]
fn long_ranges_are_downsampled_as_each_function_allows() {
    let downsampling = |text, count| Query::parse(text, hours(count)).unwrap().selections()[0].downsampling;
    let by = |seconds: i64, kept| {
        Some(Downsampling {
            interval: seconds * 1000,
            method: kept,
        })
    };
    assert_eq!(downsampling("a", 11), None);
    assert_eq!(downsampling("a", 24), by(40, DownsampleMethod::Last));
    assert_eq!(downsampling("rate(a[1h])", 168), by(300, DownsampleMethod::Last));
    assert_eq!(downsampling("max_over_time(a[5m])", 168), by(70, DownsampleMethod::Max));
    assert_eq!(downsampling("rate(a[1m])", 168), None);
    assert_eq!(downsampling("count_over_time(a[1h])", 168), None);
}

fn expressions() -> impl Strategy<Value = String> {
    let leaves = concat!(
        r#"a|a\{b=~"[0-9.*(]{0,3}"\}|-?[0-9]{1,20}|NaN|-?Inf|time\(\)|'b'|"#,
        r#"a offset -?[0-9]{1,19}[smy]|a\[[0-9]{1,19}[smy]\]"#,
    );
    leaves.prop_recursive(4, 16, 3, |inner| {
        let calls = "(rate|deriv|sum|topk|quantile|quantile_over_time|\
            clamp|round|scalar|vector|absent|sort|histogram_quantile)";
        let operators = r"(\+|/|\^|> bool|==|or|unless|\* on \(\) group_left \(b\)|- ignoring \(b\))";
        prop_oneof![
            (calls, prop::collection::vec(inner.clone(), 1..3))
                .prop_map(|(name, arguments)| format!("{name}({})", arguments.join(","))),
            (inner.clone(), operators, inner)
                .prop_map(|(left, operator, right)| format!("({left}) {operator} ({right})")),
        ]
    })
}

proptest! {
    #[test]
    fn arbitrary_expression_returns_result_or_error(text in expressions()) {
        let steps = Steps::between(1000 * HOUR, 1000 * HOUR + 90_000, 9000).unwrap();
        let evaluated = Query::parse(&text, steps)
            .and_then(|query| query.evaluate(&vec![series(3, 9); query.selections().len()]));
        match evaluated {
            Ok(result) => assert_eq!(serde_json::to_value(result).unwrap()["resultType"], "matrix"),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
}
