//! As much of Prometheus' language as a dashboard of the managers needs, as InfluxQL: a selector, and `rate` of one. Pure.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Value, json};

/// Seconds: two scrapes lie within it.
const STEP_MIN: f64 = 20.0;
/// The label that a series has its name in.
const NAME: &str = "__name__";
/// Without what could end a text or a name in InfluxQL.
const MATCHER: &str = r#"\s*(\w+)\s*(=~|!~|!=|=)\s*"([^"'\\\n]*)"\s*,?\s*"#;

static RATE: LazyLock<Regex> = LazyLock::new(|| pattern(r"^\s*i?rate\((.*)\[\w+\]\s*\)\s*$"));
static SELECTOR: LazyLock<Regex> =
    LazyLock::new(|| pattern(&format!(r"^\s*([a-zA-Z_]\w*)?\s*(?:\{{((?:{MATCHER})*)\}})?\s*$")));
static MATCHERS: LazyLock<Regex> = LazyLock::new(|| pattern(MATCHER));

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the tests use it")
}

/// What is not translated.
#[derive(Debug, thiserror::Error)]
#[error(
    "a node answers `name{{label=\"text\"}}` and `rate(…[1m])` of that alone; for more, let a Prometheus scrape /metrics"
)]
pub struct Untranslated;

/// `FROM` and `WHERE` for the points of a selector between two times.
fn chosen(selector: &str, start: f64, end: f64) -> Result<String, Untranslated> {
    let parts = SELECTOR.captures(selector).ok_or(Untranslated)?;
    let (name, matchers) = (parts.get(1), parts.get(2).map_or("", |all| all.as_str()));
    if name.is_none() && matchers.is_empty() {
        return Err(Untranslated);
    }
    let mut source = name.map(|name| format!("\"{}\"", name.as_str()));
    let mut conditions = format!("time >= {start:.0}s AND time <= {:.0}s", end.ceil());
    for (_, [label, sign, text]) in MATCHERS.captures_iter(matchers).map(|found| found.extract()) {
        let whole = format!("/^(?:{})$/", text.replace('/', "\\/"));
        // InfluxDB's field is called `value`.
        let tag = if label == "value" { "text" } else { label };
        match (label, sign) {
            (NAME, "!=") if text.is_empty() => {}
            (NAME, "=") if source.is_none() => source = Some(format!("\"{text}\"")),
            (NAME, "=~") if source.is_none() => source = Some(whole),
            (NAME, _) => return Err(Untranslated),
            (_, "=~" | "!~") => conditions += &format!(" AND \"{tag}\"::tag {sign} {whole}"),
            _ => conditions += &format!(" AND \"{tag}\"::tag {sign} '{text}'"),
        }
    }
    Ok(format!(
        "FROM {} WHERE {conditions}",
        source.as_deref().unwrap_or("/./")
    ))
}

/// The InfluxQL for an expression between two times, all in seconds. A rate is that within each step.
///
/// # Errors
/// For all other expressions.
pub fn translate(expression: &str, start: f64, end: f64, step: f64) -> Result<String, Untranslated> {
    let (value, selector) = match RATE.captures(expression).map(|found| found.extract()) {
        Some((_, [selector])) => ("non_negative_derivative(last(value), 1s)", selector),
        None => ("last(value)", expression),
    };
    let (chosen, step) = (chosen(selector, start, end)?, step.max(STEP_MIN));
    Ok(format!(
        "SELECT {value} {chosen} GROUP BY time({step:.0}s), * fill(none)"
    ))
}

/// The InfluxQL that finds the series of a selector between two times in seconds, with a row for each.
///
/// # Errors
/// When it is no selector.
pub fn find(selector: &str, start: f64, end: f64) -> Result<String, Untranslated> {
    Ok(format!(
        "SELECT last(value) {} GROUP BY *",
        chosen(selector, start, end)?
    ))
}

/// The labels of one of InfluxDB's series, its name among them.
#[must_use]
pub fn labels(series: &Value) -> BTreeMap<&str, &str> {
    let tags = series["tags"].as_object().into_iter().flatten();
    tags.map(|(name, text)| (if name == "text" { "value" } else { name.as_str() }, text))
        .chain([(NAME, &series["name"])])
        .filter_map(|(name, text)| Some((name, text.as_str().filter(|text| !text.is_empty())?)))
        .collect()
}

/// Prometheus' `data` for InfluxDB's series, whose times are seconds: a matrix, or the latest values as a vector for the time `at`.
#[must_use]
pub fn data(series: &[Value], at: Option<f64>) -> Value {
    let shown = |series: &Value| {
        let labels = labels(series);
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
            translate(r#"rate(a_b{c="/d", e=~"f|/g"}[1m])"#).unwrap(),
            "SELECT non_negative_derivative(last(value), 1s) FROM \"a_b\" WHERE time >= 0s AND time <= 90s AND \"c\"::tag = '/d' \
             AND \"e\"::tag =~ /^(?:f|\\/g)$/ GROUP BY time(30s), * fill(none)"
        );
        for other in [
            "sum(up)",
            "up > 0",
            "up{a=\"' OR 1\"}",
            "up{a}",
            "",
            "{}",
            "up{__name__=\"a\"}",
        ] {
            assert!(translate(other).is_err(), "{other}");
        }
    }

    #[test]
    fn the_name_is_a_label_too() {
        for (selector, source) in [
            (r#"{__name__="up"}"#, r#""up""#),
            (r#"{__name__=~".*raft.*"}"#, "/^(?:.*raft.*)$/"),
            (r#"{__name__!=""}"#, "/./"),
        ] {
            assert_eq!(
                super::find(selector, 0.0, 9.0).unwrap(),
                format!("SELECT last(value) FROM {source} WHERE time >= 0s AND time <= 9s GROUP BY *")
            );
        }
    }
}
