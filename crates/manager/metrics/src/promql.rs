//! As much of Prometheus' language as a dashboard of the managers needs, as InfluxQL: a selector, and `rate` of one. Pure.

use regex::Regex;
use serde_json::{Value, json};

/// Seconds: two scrapes lie within it.
const STEP_MIN: f64 = 20.0;

/// What is not translated.
#[derive(Debug, thiserror::Error)]
#[error(
    "a node answers `name{{label=\"text\"}}` and `rate(…[1m])` of that alone; for more, let a Prometheus scrape /metrics"
)]
pub struct Untranslated;

/// The InfluxQL for an expression between two times, all in seconds. A rate is that within each step.
///
/// # Errors
/// For all other expressions.
pub fn translate(expression: &str, start: f64, end: f64, step: f64) -> Result<String, Untranslated> {
    const MATCHER: &str = r#"\s*(\w+)\s*(=~|!~|!=|=)\s*"([^"'/\\\n]*)"\s*,?\s*"#;
    let pattern = |text: &str| Regex::new(text).map_err(|_| Untranslated);
    let rated = pattern(r"^\s*i?rate\((.*)\[\w+\]\s*\)\s*$")?
        .captures(expression)
        .and_then(|found| found.get(1));
    let selector = pattern(&format!(r"^\s*([a-zA-Z_]\w*)\s*(?:\{{((?:{MATCHER})*)\}})?\s*$"))?;
    let selector = selector
        .captures(rated.map_or(expression, |inner| inner.as_str()))
        .ok_or(Untranslated)?;
    let mut conditions = format!("time >= {start:.0}s AND time <= {:.0}s", end.ceil());
    for (_, [label, sign, text]) in pattern(MATCHER)?
        .captures_iter(selector.get(2).map_or("", |all| all.as_str()))
        .map(|found| found.extract())
    {
        let text = if sign.ends_with('~') {
            format!("/^(?:{text})$/")
        } else {
            format!("'{text}'")
        };
        conditions += &format!(
            " AND \"{}\" {sign} {text}",
            if label == "value" { "text" } else { label }
        );
    }
    let value = if rated.is_some() {
        "non_negative_derivative(last(value), 1s)"
    } else {
        "last(value)"
    };
    Ok(format!(
        "SELECT {value} FROM \"{}\" WHERE {conditions} GROUP BY time({:.0}s), * fill(none)",
        &selector[1],
        step.max(STEP_MIN)
    ))
}

/// Prometheus' `data` for InfluxDB's series, whose times are seconds: a matrix, or the latest values as a vector for the time `at`.
#[must_use]
pub fn data(series: &[Value], at: Option<f64>) -> Value {
    let shown = |series: &Value| {
        let tags = series["tags"]
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(_, text)| *text != "");
        let labels = tags.map(|(name, text)| (if name == "text" { "value" } else { name }, text.clone()));
        let labels: Value = labels.chain([("__name__", series["name"].clone())]).collect();
        let mut rows = series["values"].as_array().into_iter().flatten();
        match at {
            Some(at) => json!({"metric": labels, "value": [at, rows.next_back().map(|row| row[1].to_string())]}),
            None => {
                json!({"metric": labels, "values": rows.map(|row| json!([row[0], row[1].to_string()])).collect::<Value>()})
            }
        }
    };
    json!({"resultType": if at.is_some() { "vector" } else { "matrix" }, "result": series.iter().map(shown).collect::<Value>()})
}

#[cfg(test)]
mod tests {
    #[test]
    fn selectors_and_rates_are_translated_and_nothing_else() {
        let translate = |expression| super::translate(expression, 0.0, 90.0, 30.0);
        assert_eq!(
            translate(r#"rate(a_b{c="d", e=~"f|g"}[1m])"#).unwrap(),
            "SELECT non_negative_derivative(last(value), 1s) FROM \"a_b\" WHERE time >= 0s AND time <= 90s AND \"c\" = 'd' \
             AND \"e\" =~ /^(?:f|g)$/ GROUP BY time(30s), * fill(none)"
        );
        for other in ["sum(up)", "up > 0", "up{a=\"' OR 1\"}", "up{a}", ""] {
            assert!(translate(other).is_err(), "{other}");
        }
    }
}
