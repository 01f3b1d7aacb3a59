//! Reads the managers' own metrics for PromQL.

use conclave_promql::{DownsampleMethod, Downsampling, Labels, NAME_LABEL, Sample, Selection, Series};

use crate::rows::SeriesRows;
use crate::scrape::{MANAGERS_KEY, label_to_tag, tag_to_label};
use crate::server::MAX_ROWS;
use crate::{Metrics, MetricsError};

/// The `job` label of every series, as the included Prometheus configuration sets it. It is not stored.
const JOB: (&str, &str) = ("job", "conclave");

/// Converts a pattern to an InfluxQL regular expression literal. The result contains no inner slash or line break,
/// whatever the user wrote.
fn regex_literal(pattern: &str) -> String {
    let mut text = String::from("/");
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        let escaped = (character == '\\').then(|| characters.next().unwrap_or(character));
        match escaped.unwrap_or(character) {
            character @ ('/' | '\\' | '\0'..' ') => text += &format!("\\x{:02x}", u32::from(character)),
            _ => text.extend([character].into_iter().chain(escaped)),
        }
    }
    text + "/"
}

/// Returns the `FROM` and `WHERE` clauses. They may match more series than the selection does.
fn from_where_clauses(selection: &Selection) -> String {
    let mut source = "/./".to_owned();
    let mut conditions = format!(
        "time > {}ms AND time <= {}ms",
        selection.after.max(0),
        selection.until.max(0)
    );
    for (label, pattern) in selection.required_labels().filter(|(label, _)| *label != JOB.0) {
        if label == NAME_LABEL {
            source = regex_literal(&pattern);
        } else if label
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || character == '_')
        {
            conditions += &format!(" AND \"{}\"::tag =~ {}", label_to_tag(label), regex_literal(&pattern));
        }
    }
    format!("FROM {source} WHERE {conditions}")
}

/// Returns the query, and the offset to add to each row's time to get the time of its sample.
fn build_query(selection: &Selection) -> (String, i64) {
    let clauses = from_where_clauses(selection);
    let Some(Downsampling { interval, method }) = selection.downsampling else {
        return (format!("SELECT value {clauses} GROUP BY *"), 0);
    };
    let function = match method {
        DownsampleMethod::Last => "last",
        DownsampleMethod::Min => "min",
        DownsampleMethod::Max => "max",
        DownsampleMethod::Mean => "mean",
    };
    // InfluxDB labels an interval with its start time, whereas PromQL uses its end time.
    let offset = (selection.until + 1).rem_euclid(interval);
    (
        format!("SELECT {function}(value) {clauses} GROUP BY time({interval}ms, {offset}ms), * fill(none)"),
        interval - 1,
    )
}

fn to_series(rows: SeriesRows<Sample>) -> Series {
    let tags = rows.tags.into_iter().filter(|(_, value)| !value.is_empty());
    let labels = tags.map(|(tag, value)| (tag_to_label(&tag).to_owned(), value));
    Series {
        labels: labels
            .chain([(NAME_LABEL.to_owned(), rows.name), (JOB.0.into(), JOB.1.into())])
            .collect(),
        samples: rows.values,
    }
}

impl Metrics {
    /// Returns the series of each selection. The result may include additional series.
    ///
    /// # Errors
    /// Fails if InfluxDB does not respond, or if the series have a million samples or more in total.
    pub async fn samples(&self, selections: &[Selection]) -> Result<Vec<Vec<Series>>, MetricsError> {
        let mut results = Vec::new();
        let mut count = 0;
        for selection in selections {
            let (query, time_offset) = build_query(selection);
            let mut found = Vec::from_iter(
                self.influx
                    .query_rows(MANAGERS_KEY, query)
                    .await?
                    .into_iter()
                    .map(to_series),
            );
            for (time, _) in found.iter_mut().flat_map(|series| &mut series.samples) {
                *time += time_offset;
                count += 1;
            }
            if count >= MAX_ROWS {
                return Err(MetricsError::TooManyRows);
            }
            results.push(found);
        }
        Ok(results)
    }

    /// Returns the label sets of the selected series that have at least one sample.
    ///
    /// # Errors
    /// Fails if InfluxDB does not respond.
    pub async fn labels(&self, selection: &Selection) -> Result<Vec<Labels>, MetricsError> {
        let query = format!("SELECT last(value) {} GROUP BY *", from_where_clauses(selection));
        let found = self
            .influx
            .query_rows(MANAGERS_KEY, query)
            .await?
            .into_iter()
            .map(|rows| to_series(rows).labels);
        Ok(found.filter(|labels| selection.matches(labels)).collect())
    }
}

#[cfg(test)]
mod tests {
    use regex::Regex;

    proptest::proptest! {
        #[test]
        fn escaped_pattern_is_one_equivalent_literal(pattern in r"[ad/\\\n.|]{0,6}", text in r"[ad1/\\\n]{0,3}") {
            let regex_literal = super::regex_literal(&pattern);
            let inner = &regex_literal[1..regex_literal.len() - 1];
            assert!(!inner.contains(['/', '\n']) && !inner.ends_with('\\'), "{regex_literal}");
            if let Ok(original) = Regex::new(&pattern) {
                assert_eq!(Regex::new(inner).unwrap().find(&text), original.find(&text));
            }
        }
    }
}
