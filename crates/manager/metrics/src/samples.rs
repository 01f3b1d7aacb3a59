//! Reads the managers' own metrics for PromQL.

use conclave_promql::{Kept, Labels, NAME, Sample, Selection, Series, Thinning};

use crate::managers::{MARK, label_of, tag_of};
use crate::rows::Rows;
use crate::server::ROWS_MAX;
use crate::{Metrics, MetricsError};

/// A regular expression in InfluxQL. It has no slash or line break within, whatever a user has written.
fn literal(pattern: &str) -> String {
    let (mut text, mut letters) = (String::from("/"), pattern.chars());
    while let Some(letter) = letters.next() {
        let escaped = (letter == '\\').then(|| letters.next().unwrap_or(letter));
        match escaped.unwrap_or(letter) {
            letter @ ('/' | '\\' | '\0'..' ') => text += &format!("\\x{:02x}", u32::from(letter)),
            _ => text.extend([letter].into_iter().chain(escaped)),
        }
    }
    text + "/"
}

/// `FROM` and `WHERE`. They may name more series than are selected.
fn chosen(selection: &Selection) -> String {
    let mut source = "/./".to_owned();
    let mut conditions = format!(
        "time > {}ms AND time <= {}ms",
        selection.after.max(0),
        selection.until.max(0)
    );
    for (label, pattern) in selection.required() {
        if label == NAME {
            source = literal(&pattern);
        } else if label
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
        {
            conditions += &format!(" AND \"{}\"::tag =~ {}", tag_of(label), literal(&pattern));
        }
    }
    format!("FROM {source} WHERE {conditions}")
}

/// The query, and what brings the time of a row to that of its sample.
fn query(selection: &Selection) -> (String, i64) {
    let chosen = chosen(selection);
    let Some(Thinning { interval, kept }) = selection.thinning else {
        return (format!("SELECT value {chosen} GROUP BY *"), 0);
    };
    let function = match kept {
        Kept::Last => "last",
        Kept::Min => "min",
        Kept::Max => "max",
        Kept::Mean => "mean",
    };
    // InfluxDB's intervals begin with the time that they go by; those of PromQL end with it.
    let offset = (selection.until + 1).rem_euclid(interval);
    (
        format!("SELECT {function}(value) {chosen} GROUP BY time({interval}ms, {offset}ms), * fill(none)"),
        interval - 1,
    )
}

fn series(rows: Rows<Sample>) -> Series {
    let tags = rows.tags.into_iter().filter(|(_, value)| !value.is_empty());
    let labels = tags.map(|(tag, value)| (label_of(&tag).to_owned(), value));
    Series {
        labels: labels.chain([(NAME.to_owned(), rows.name)]).collect(),
        samples: rows.values,
    }
}

impl Metrics {
    /// The series of each selection, and maybe others.
    ///
    /// # Errors
    /// When InfluxDB does not answer, or they have a million samples together.
    pub async fn samples(&self, selections: &[Selection]) -> Result<Vec<Vec<Series>>, MetricsError> {
        let (mut read, mut count) = (Vec::new(), 0);
        for selection in selections {
            let (query, later) = query(selection);
            let mut found = Vec::from_iter(self.influx.rows(MARK, query).await?.into_iter().map(series));
            for (time, _) in found.iter_mut().flat_map(|series| &mut series.samples) {
                *time += later;
                count += 1;
            }
            if count >= ROWS_MAX {
                return Err(MetricsError::TooManyRows);
            }
            read.push(found);
        }
        Ok(read)
    }

    /// The selected series that have a sample.
    ///
    /// # Errors
    /// When InfluxDB does not answer.
    pub async fn labels(&self, selection: &Selection) -> Result<Vec<Labels>, MetricsError> {
        let query = format!("SELECT last(value) {} GROUP BY *", chosen(selection));
        let found = self
            .influx
            .rows(MARK, query)
            .await?
            .into_iter()
            .map(|rows| series(rows).labels);
        Ok(found.filter(|labels| selection.matches(labels)).collect())
    }
}

#[cfg(test)]
mod tests {
    use regex::Regex;

    proptest::proptest! {
        #[test]
        fn a_pattern_stays_one_literal_and_means_the_same(pattern in r"[ad/\\\n.|]{0,6}", text in r"[ad1/\\\n]{0,3}") {
            let literal = super::literal(&pattern);
            let within = &literal[1..literal.len() - 1];
            assert!(!within.contains(['/', '\n']) && !within.ends_with('\\'), "{literal}");
            if let Ok(meant) = Regex::new(&pattern) {
                assert_eq!(Regex::new(within).unwrap().find(&text), meant.find(&text));
            }
        }
    }
}
