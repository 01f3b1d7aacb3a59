//! What a selector reads.

use std::collections::BTreeMap;

use promql_parser::label::{MatchOp, Matcher};
use promql_parser::parser::{Expr, VectorSelector};

use crate::error::{Result, invalid, unserved};

/// The label that a series has its name in.
pub const NAME: &str = "__name__";
/// Between two scrapes.
const SCRAPE: i64 = 10_000;
/// A series is thinned to so many samples, once it has twice as many.
const THINNED_TO: i64 = 2000;
/// A thinned window keeps so many.
const IN_WINDOW_MIN: i64 = 4;

/// No value is empty: that is the same as no label.
pub type Labels = BTreeMap<String, String>;
/// A time and a value.
pub type Sample = (i64, f64);

/// As it is stored.
#[derive(Debug, Clone)]
pub struct Series {
    /// With its [`NAME`].
    pub labels: Labels,
    /// In the order of their times.
    pub samples: Vec<Sample>,
}

/// What stands for all samples of an interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    /// The latest.
    Last,
    /// The least.
    Min,
    /// The greatest.
    Max,
    /// Their mean.
    Mean,
}

/// One sample for each interval, at its end. The last interval ends with the selection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Thinning {
    /// Milliseconds, above 0.
    pub interval: i64,
    /// What that sample is.
    pub kept: Kept,
}

/// The samples that a selector needs.
#[derive(Debug, Clone, PartialEq)]
pub struct Selection {
    matchers: Vec<Matcher>,
    /// They are later than this,
    pub after: i64,
    /// and not later than this.
    pub until: i64,
    /// Without one, all of them.
    pub thinning: Option<Thinning>,
}

impl Selection {
    /// From the text of a selector alone.
    ///
    /// # Errors
    /// When it is something else.
    pub fn parse(text: &str, after: i64, until: i64) -> Result<Self> {
        match crate::query::parse(text)? {
            Expr::VectorSelector(selector) if selector.offset.is_none() => Self::new(&selector, after, until),
            _ => invalid(format!("{text}: a selector is expected, such as up{{instance=\"a\"}}")),
        }
    }

    pub(crate) fn new(selector: &VectorSelector, after: i64, until: i64) -> Result<Self> {
        if selector.at.is_some() {
            return unserved("the modifier @");
        }
        if !selector.matchers.or_matchers.is_empty() {
            return unserved("`or` between matchers");
        }
        let name = selector
            .name
            .iter()
            .map(|name| Matcher::new(MatchOp::Equal, NAME, name));
        Ok(Self {
            matchers: name.chain(selector.matchers.matchers.iter().cloned()).collect(),
            after,
            until,
            thinning: None,
        })
    }

    /// A month of a series is more than anybody waits for, and more than a panel can show.
    pub(crate) fn thin(&mut self, kept: Kept, window: Option<i64>) {
        let longest = window.map_or(i64::MAX, |window| window / IN_WINDOW_MIN);
        // Whole scrapes, so that each interval stands for as many.
        let interval = ((self.until - self.after) / THINNED_TO).min(longest) / SCRAPE * SCRAPE;
        self.thinning = (interval > SCRAPE).then_some(Thinning { interval, kept });
    }

    /// Whether a series is one of those selected.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        let holds = |matcher: &Matcher| matcher.is_match(labels.get(&matcher.name).map_or("", String::as_str));
        self.matchers.iter().all(holds)
    }

    /// Labels that each selected series has, with a regular expression for the whole value: what an index can look up.
    /// More series may have them than are selected.
    pub fn required(&self) -> impl Iterator<Item = (&str, String)> {
        let required = self.matchers.iter().filter(|matcher| !matcher.is_match(""));
        required.filter_map(|matcher| match &matcher.op {
            MatchOp::Equal => Some((matcher.name.as_str(), format!("^{}$", regex::escape(&matcher.value)))),
            MatchOp::Re(pattern) => Some((matcher.name.as_str(), pattern.to_string())),
            MatchOp::NotEqual | MatchOp::NotRe(_) => None,
        })
    }

    /// The labels to which it gives one value, but for the name.
    pub(crate) fn fixed(&self) -> Labels {
        let is_fixed = |matcher: &&Matcher| {
            let is_alone = self.matchers.iter().filter(|other| other.name == matcher.name).count() == 1;
            is_alone && matcher.op == MatchOp::Equal && matcher.name != NAME && !matcher.value.is_empty()
        };
        let fixed = self.matchers.iter().filter(is_fixed);
        fixed
            .map(|matcher| (matcher.name.clone(), matcher.value.clone()))
            .collect()
    }
}
