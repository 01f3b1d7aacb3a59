//! What is refused, and what is read of a long time.

use conclave_promql::{Kept, NAME, Query, Series, Steps, Thinning};
use proptest::prelude::*;

const HOUR: i64 = 3_600_000;

fn hours(count: i64) -> Steps {
    Steps::between(1000 * HOUR, (1000 + count) * HOUR, count * HOUR / 1000).expect("a thousand steps")
}

fn series(count: usize, samples: i64) -> Vec<Series> {
    let one = |number: usize| Series {
        labels: [(NAME.into(), "a".into()), ("b".into(), number.to_string())].into(),
        samples: (0..samples)
            .map(|sample| (1000 * HOUR + sample * 10_000, sample as f64))
            .collect(),
    };
    (0..count).map(one).collect()
}

#[test]
fn what_is_not_served_is_refused_by_name() {
    for (text, named) in [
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
        let refusal = Query::parse(text, hours(1)).unwrap_err().to_string();
        assert!(refusal.contains(named), "{text}: {refusal}");
    }
}

#[test]
fn the_deepest_texts_fit_the_stack_of_a_thread() {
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
        let refusal = Query::parse(&text, hours(1)).err().map(|refusal| refusal.to_string());
        assert!(
            refusal.is_none_or(|refusal| refusal.contains("must not nest more than")),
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
fn too_much_is_refused() {
    let refusal = |text, read| {
        Query::parse(text, hours(100))
            .unwrap()
            .evaluate(&[read])
            .unwrap_err()
            .to_string()
    };
    assert!(refusal("last_over_time(a[1y])", series(2001, 1)).contains("2000000 values"));
    assert!(refusal("last_over_time(a[1y])", series(9, 36_000)).contains("samples in its windows"));
    assert!(refusal("a or (a or (a or (a or a)))", series(900, 1)).contains("selector values in total"));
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
fn a_long_time_is_thinned_as_far_as_each_function_allows() {
    let thinning = |text, count| Query::parse(text, hours(count)).unwrap().selections()[0].thinning;
    let by = |seconds: i64, kept| {
        Some(Thinning {
            interval: seconds * 1000,
            kept,
        })
    };
    assert_eq!(thinning("a", 11), None);
    assert_eq!(thinning("a", 24), by(40, Kept::Last));
    assert_eq!(thinning("rate(a[1h])", 168), by(300, Kept::Last));
    assert_eq!(thinning("max_over_time(a[5m])", 168), by(70, Kept::Max));
    assert_eq!(thinning("rate(a[1m])", 168), None);
    assert_eq!(thinning("count_over_time(a[1h])", 168), None);
}

fn expressions() -> impl Strategy<Value = String> {
    let leaves = r#"a|a\{b=~"[0-9.*(]{0,3}"\}|-?[0-9]{1,20}|NaN|-?Inf|time\(\)|'b'|a offset -?[0-9]{1,19}[smy]|a\[[0-9]{1,19}[smy]\]"#;
    leaves.prop_recursive(4, 16, 3, |inner| {
        let calls = "(rate|deriv|sum|topk|quantile|quantile_over_time|clamp|round|scalar|vector|absent|sort|histogram_quantile)";
        let operators = r"(\+|/|\^|> bool|==|or|unless|\* on \(\) group_left \(b\)|- ignoring \(b\))";
        prop_oneof![
            (calls, prop::collection::vec(inner.clone(), 1..3)).prop_map(|(name, arguments)| format!("{name}({})", arguments.join(","))),
            (inner.clone(), operators, inner).prop_map(|(left, sign, right)| format!("({left}) {sign} ({right})")),
        ]
    })
}

proptest! {
    #[test]
    fn any_expression_has_an_answer_or_a_reason(text in expressions()) {
        let steps = Steps::between(1000 * HOUR, 1000 * HOUR + 90_000, 9000).unwrap();
        match Query::parse(&text, steps).and_then(|query| query.evaluate(&vec![series(3, 9); query.selections().len()])) {
            Ok(answer) => assert_eq!(serde_json::to_value(answer).unwrap()["resultType"], "matrix"),
            Err(refusal) => assert!(!refusal.to_string().is_empty()),
        }
    }
}
