//! InfluxDB's response to a query, in a form from which series can be removed. This module does no I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

/// The series name of the result of `SHOW MEASUREMENTS`. The names of real series contain dots.
const MEASUREMENTS: &str = "measurements";

#[derive(Serialize, Deserialize)]
pub(super) struct QueryResponse {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    results: Vec<StatementResult>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct StatementResult {
    statement_id: usize,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    series: Vec<Series>,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partial: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Series {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    tags: BTreeMap<String, String>,
    columns: Vec<String>,
    /// The rows stay unparsed, because there can be a million.
    #[serde(skip_serializing_if = "Option::is_none")]
    values: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partial: Option<bool>,
}

/// The `LIMIT` and `OFFSET` of a statement that lists the names of series.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) limit: Option<usize>,
    pub(super) offset: usize,
}

impl Series {
    /// Returns the rows of a result of `SHOW MEASUREMENTS` or `SHOW SERIES`.
    fn listed_names(&self) -> serde_json::Result<Option<Vec<(String,)>>> {
        let is_list = self.name == MEASUREMENTS || self.name.is_empty() && self.columns == ["key"];
        let rows = self.values.as_ref().filter(|_| is_list);
        rows.map(|rows| serde_json::from_str(rows.get())).transpose()
    }

    fn lists_retention_policies(&self) -> bool {
        self.name.is_empty() && self.columns.iter().any(|column| column == "shardGroupDuration")
    }

    fn visible_part(mut self, is_visible: impl Fn(&str) -> bool, page: Page) -> serde_json::Result<Option<Self>> {
        let Some(mut names) = self.listed_names()? else {
            let is_kept = self.lists_retention_policies() || is_visible(&self.name);
            return Ok(is_kept.then_some(self));
        };
        names.retain(|(name,)| is_visible(name));
        let mut names = names.split_off(page.offset.min(names.len()));
        names.truncate(page.limit.unwrap_or(usize::MAX));
        self.values = Some(to_raw_value(&names)?);
        Ok((!names.is_empty()).then_some(self))
    }

    fn write_csv_rows(&self, csv: &mut String) -> serde_json::Result<()> {
        let Some(values) = &self.values else { return Ok(()) };
        for row in serde_json::from_str::<Vec<&RawValue>>(values.get())? {
            // The series of hosts have no tags.
            let mut fields = vec![self.name.clone(), String::new()];
            for value in serde_json::from_str::<Vec<serde_json::Value>>(row.get())? {
                fields.push(csv_text(value));
            }
            write_csv_line(csv, &fields);
        }
        Ok(())
    }
}

impl QueryResponse {
    /// Returns the name of each series that the response contains or lists.
    pub(super) fn series_names(&self) -> serde_json::Result<Vec<String>> {
        let mut names = Vec::new();
        for series in self.results.iter().flat_map(|result| &result.series) {
            match series.listed_names()? {
                Some(listed) => names.extend(listed.into_iter().map(|(name,)| name)),
                None => names.push(series.name.clone()),
            }
        }
        Ok(names)
    }

    /// Removes the hidden series, and every result that cannot be attributed to a series. `pages` has one entry for
    /// each statement.
    pub(super) fn retain(&mut self, is_visible: impl Fn(&str) -> bool, pages: &[Page]) -> serde_json::Result<()> {
        for result in &mut self.results {
            let page = pages.get(result.statement_id).copied().unwrap_or_default();
            for series in std::mem::take(&mut result.series) {
                result.series.extend(series.visible_part(&is_visible, page)?);
            }
        }
        Ok(())
    }

    /// Renders the response like InfluxDB: a table for each statement that has rows, separated by empty lines.
    pub(super) fn to_csv(&self) -> serde_json::Result<String> {
        let mut csv = String::new();
        if let Some(error) = &self.error {
            write_csv_line(&mut csv, &["error"]);
            write_csv_line(&mut csv, &[error]);
        }
        for result in &self.results {
            let mut previous_columns = None;
            for series in &result.series {
                if previous_columns.replace(&series.columns) != Some(&series.columns) {
                    write_csv_header(&mut csv, &series.columns);
                }
                series.write_csv_rows(&mut csv)?;
            }
        }
        Ok(csv)
    }
}

fn csv_text(value: serde_json::Value) -> String {
    match value {
        serde_json::Value::Null => String::new(),
        serde_json::Value::String(text) => text,
        // InfluxDB's CSV has no exponents.
        serde_json::Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or_default().to_string(),
        other => other.to_string(),
    }
}

fn write_csv_header(csv: &mut String, columns: &[String]) {
    if !csv.is_empty() {
        csv.push('\n');
    }
    csv.push_str("name,tags,");
    write_csv_line(csv, columns);
}

fn write_csv_line(csv: &mut String, fields: &[impl AsRef<str>]) {
    let quote = |field: &str| match field.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", field.replace('"', "\"\"")),
        false => field.to_owned(),
    };
    let quoted: Vec<String> = fields.iter().map(|field| quote(field.as_ref())).collect();
    csv.push_str(&quoted.join(","));
    csv.push('\n');
}
