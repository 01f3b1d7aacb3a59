//! Describes the series and samples that a selector reads.

use std::collections::BTreeMap;

use promql_parser::label::{MatchOp, Matcher};
use promql_parser::parser::{Expr, VectorSelector};

use crate::error::{Result, invalid, unsupported};

/// The label that holds the metric name.
pub const NAME_LABEL: &str = "__name__";
/// Interval between scrapes.
const SCRAPE_INTERVAL: i64 = 10_000;
/// Target number of samples per downsampled series. Downsampling starts once a series has twice as many.
const DOWNSAMPLE_TARGET: i64 = 2000;
/// Minimum number of samples in a downsampled window.
const MIN_SAMPLES_PER_WINDOW: i64 = 4;

/// A label set. Values are never empty, because an empty value is the same as an absent label.
pub type Labels = BTreeMap<String, String>;
/// A timestamp and a value.
pub type Sample = (i64, f64);

/// A stored time series.
#[derive(Debug, Clone)]
pub struct Series {
    /// The labels, including [`NAME_LABEL`].
    pub labels: Labels,
    /// The samples, sorted by time.
    pub samples: Vec<Sample>,
}

/// How downsampling reduces the samples of an interval to one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownsampleMethod {
    Last,
    Min,
    Max,
    Mean,
}

/// Reduces a series to one sample per interval, placed at the end of the interval. The last interval ends where the
/// selection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Downsampling {
    /// Length of an interval in milliseconds, greater than 0.
    pub interval: i64,
    pub method: DownsampleMethod,
}

/// The samples that a selector needs.
#[derive(Debug, Clone, PartialEq)]
pub struct Selection {
    matchers: Vec<Matcher>,
    /// Start of the time range (exclusive).
    pub after: i64,
    /// End of the time range (inclusive).
    pub until: i64,
    /// The downsampling to apply. If `None`, all samples are needed.
    pub downsampling: Option<Downsampling>,
}

impl Selection {
    /// Parses a string that contains only a selector.
    ///
    /// # Errors
    /// Fails if the string is anything else.
    pub fn parse(text: &str, after: i64, until: i64) -> Result<Self> {
        match crate::query::parse(text)? {
            Expr::VectorSelector(selector) if selector.offset.is_none() => Self::new(&selector, after, until),
            _ => invalid(format!("{text}: a selector is expected, such as up{{instance=\"a\"}}")),
        }
    }

    pub(crate) fn new(selector: &VectorSelector, after: i64, until: i64) -> Result<Self> {
        if selector.at.is_some() {
            return unsupported("the modifier @");
        }
        if !selector.matchers.or_matchers.is_empty() {
            return unsupported("`or` between matchers");
        }
        let name = selector
            .name
            .iter()
            .map(|name| Matcher::new(MatchOp::Equal, NAME_LABEL, name));
        Ok(Self {
            matchers: name.chain(selector.matchers.matchers.iter().cloned()).collect(),
            after,
            until,
            downsampling: None,
        })
    }

    /// Enables downsampling for a long time range. A month of raw samples is too slow to read and is more than a panel
    /// can display.
    pub(crate) fn downsample(&mut self, method: DownsampleMethod, window: Option<i64>) {
        let max_interval = window.map_or(i64::MAX, |window| window / MIN_SAMPLES_PER_WINDOW);
        // The interval is a multiple of the scrape interval, so that each interval covers the same number of samples.
        let interval =
            ((self.until - self.after) / DOWNSAMPLE_TARGET).min(max_interval) / SCRAPE_INTERVAL * SCRAPE_INTERVAL;
        self.downsampling = (interval > SCRAPE_INTERVAL).then_some(Downsampling { interval, method });
    }

    /// Returns whether a series with these labels is selected.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        let is_match = |matcher: &Matcher| matcher.is_match(labels.get(&matcher.name).map_or("", String::as_str));
        self.matchers.iter().all(is_match)
    }

    /// Returns the labels that every selected series must have, each with a regular expression for the entire value.
    /// These suit an index lookup, but may match more series than the selection does.
    pub fn required_labels(&self) -> impl Iterator<Item = (&str, String)> {
        let required = self.matchers.iter().filter(|matcher| !matcher.is_match(""));
        required.filter_map(|matcher| match &matcher.op {
            MatchOp::Equal => Some((matcher.name.as_str(), format!("^{}$", regex::escape(&matcher.value)))),
            MatchOp::Re(pattern) => Some((matcher.name.as_str(), pattern.to_string())),
            MatchOp::NotEqual | MatchOp::NotRe(_) => None,
        })
    }

    /// Returns the labels that the selector fixes to a single value, except for the metric name.
    pub(crate) fn fixed_labels(&self) -> Labels {
        let is_fixed = |matcher: &&Matcher| {
            let is_only_matcher = self.matchers.iter().filter(|other| other.name == matcher.name).count() == 1;
            is_only_matcher && matcher.op == MatchOp::Equal && matcher.name != NAME_LABEL && !matcher.value.is_empty()
        };
        let fixed = self.matchers.iter().filter(is_fixed);
        fixed
            .map(|matcher| (matcher.name.clone(), matcher.value.clone()))
            .collect()
    }
}
