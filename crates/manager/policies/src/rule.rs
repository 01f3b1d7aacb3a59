//! The kinds of policies, and what each makes of one more point.

use std::collections::{BTreeMap, VecDeque};

use regex::Regex;
use serde_json::Value;

use crate::Point;
use crate::stream::Stream;

/// Seconds of silence that mean a failure, unless a policy or a point says otherwise.
pub(crate) const TIMEOUT: f64 = 60.0;

/// Those of a policy, which may be texts where numbers and booleans are meant.
#[derive(Clone, Copy)]
pub(crate) struct Properties<'a>(pub(crate) &'a Value);

impl Properties<'_> {
    pub(crate) fn text(self, name: &str) -> Option<String> {
        self.0
            .get(name)
            .filter(|value| !value.is_null())
            .map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    }

    pub(crate) fn number(self, name: &str, default: Option<f64>) -> Result<f64, String> {
        let number = self.text(name).map_or(default, |text| text.parse().ok());
        number
            .filter(|number| number.is_finite())
            .ok_or_else(|| format!("{name}: a number is expected"))
    }

    pub(crate) fn flag(self, name: &str, default: bool) -> Result<bool, String> {
        self.text(name).map_or(Ok(default), |text| {
            text.to_lowercase()
                .parse()
                .map_err(|_| format!("{name}: true or false is expected"))
        })
    }
}

pub(crate) fn pattern(text: &str) -> Result<Regex, String> {
    Regex::new(text).map_err(|error| format!("service: {error}"))
}

#[derive(Debug, Clone)]
pub(crate) enum Rule {
    /// Each pattern has to be heard of within so many seconds.
    Silence(Vec<Regex>, f64),
    /// Beyond the bound for so many seconds.
    Threshold(Bound, f64),
    /// A mean in which the latest point has this weight is beyond the bound.
    Ewma(Bound, f64),
    Average(Average),
    Stream(Stream),
}

#[derive(Debug, Clone)]
pub(crate) struct Bound {
    service: Regex,
    threshold: f64,
    is_upper: bool,
}

/// The mean over hosts of each one's mean in a window.
#[derive(Debug, Clone)]
pub(crate) struct Average {
    bound: Bound,
    seconds: f64,
    /// The number of hosts at which it fires no more.
    limit: f64,
}

/// What a rule remembers of one instance, or of a group.
#[derive(Debug, Clone, Default)]
pub(crate) struct Memory {
    /// Of the breach, or of the first point in the window.
    since: Option<f64>,
    latest: f64,
    mean: Option<f64>,
    /// For each host and second: that second, the sum and the count.
    window: BTreeMap<String, VecDeque<[f64; 3]>>,
    states: BTreeMap<usize, Option<String>>,
}

impl Bound {
    fn read(properties: Properties<'_>) -> Result<Self, String> {
        Ok(Self {
            service: pattern(&format!("^(?:{})$", properties.text("service").unwrap_or_default()))?,
            threshold: properties.number("threshold", None)?,
            is_upper: properties.flag("upper_bound", true)?,
        })
    }

    fn value(&self, point: &Point<'_>) -> Option<f64> {
        point.metric.filter(|_| self.service.is_match(&point.service))
    }

    fn is_breached(&self, value: f64) -> bool {
        if self.is_upper {
            value >= self.threshold
        } else {
            value <= self.threshold
        }
    }
}

impl Rule {
    pub(crate) const ADVICE: &str = "Set the type's source to conclave:host_failure, conclave:threshold, conclave:ewma_stabilized or \
         conclave:moving_average, or use only where, with, changed-state, sdo and let";

    pub(crate) fn built_in(name: &str, properties: Properties<'_>) -> Result<Self, String> {
        Ok(match name {
            "host_failure" => {
                let given = &properties.0["service"];
                let services = given
                    .as_array()
                    .into_iter()
                    .flatten()
                    .chain([given])
                    .filter_map(Value::as_str);
                let services = services.map(pattern).collect::<Result<Vec<_>, _>>()?;
                if services.is_empty() {
                    return Err("service: a list of regular expressions is expected".into());
                }
                Self::Silence(services, properties.number("timeout", Some(TIMEOUT))?.max(1.0))
            }
            "threshold" => Self::Threshold(
                Bound::read(properties)?,
                properties.number("stability_time", Some(0.0))?,
            ),
            "ewma_stabilized" => Self::Ewma(
                Bound::read(properties)?,
                properties.number("ewma_timeless_r", Some(0.5))?,
            ),
            "moving_average" => Self::Average(Average {
                bound: Bound {
                    service: pattern(&properties.text("service_selector").unwrap_or_default())?,
                    threshold: properties.number("scale_threshold", None)?,
                    is_upper: match properties.text("scale_direction").as_deref() {
                        None | Some("<") => true,
                        Some(">") => false,
                        Some(_) => return Err("scale_direction: expected < (scale out) or > (scale in)".into()),
                    },
                },
                seconds: properties
                    .number("moving_window_size", Some(10.0))?
                    .clamp(1.0, 86_400.0),
                limit: properties.number("scale_limit", None)?,
            }),
            _ => return Err(format!("there is no built-in type {name}. {}", Self::ADVICE)),
        })
    }

    pub(crate) fn diagnose(&self) -> Option<&'static str> {
        match self {
            Self::Silence(..) => Some("heart-beat-failure"),
            Self::Threshold(..) => Some("threshold-breached"),
            Self::Ewma(..) => Some("ewma-threshold-breached"),
            Self::Average(_) => Some("average-breached"),
            Self::Stream(_) => None,
        }
    }

    /// The point as triggers see it, when it fires. `hosts` is how many the policy's instances are on.
    pub(crate) fn take<'p>(
        &self,
        memory: &mut Memory,
        now: f64,
        point: &Point<'p>,
        (host, hosts): (&str, usize),
    ) -> Option<Point<'p>> {
        let metric = match self {
            Self::Silence(..) => return None,
            Self::Stream(stream) => return stream.take(&mut memory.states, point),
            Self::Threshold(bound, stability) => {
                let value = bound.value(point)?;
                // Nothing is known of the time in a gap.
                let since = memory
                    .since
                    .filter(|_| now - memory.latest <= point.ttl.unwrap_or(TIMEOUT).max(*stability));
                (memory.since, memory.latest) = (bound.is_breached(value).then(|| since.unwrap_or(now)), now);
                (now - memory.since? >= *stability).then_some(value)?
            }
            Self::Ewma(bound, weight) => {
                let value = bound.value(point)?;
                // From 0, as in the original; but there a lower bound was breached by that start alone.
                let before = memory.mean.unwrap_or(if bound.is_upper { 0.0 } else { value });
                memory.mean = Some((1.0 - weight) * before + weight * value);
                memory.mean.filter(|mean| bound.is_breached(*mean))?
            }
            Self::Average(average) => {
                let mean = average.add(memory, now, host, average.bound.value(point)?)?;
                let has_room = if average.bound.is_upper {
                    (hosts as f64) < average.limit
                } else {
                    hosts as f64 > average.limit
                };
                (has_room && mean != average.bound.threshold && average.bound.is_breached(mean)).then_some(mean)?
            }
        };
        Some(Point {
            metric: Some(metric),
            state: Some("triggering_state".into()),
            ..point.clone()
        })
    }
}

impl Average {
    /// The mean: once a second, and once the window has been filled.
    fn add(&self, memory: &mut Memory, now: f64, host: &str, value: f64) -> Option<f64> {
        let (seconds, second) = (memory.window.entry(host.to_owned()).or_default(), now.floor());
        match seconds.back_mut() {
            Some([at, sum, count]) if *at == second => (*sum, *count) = (*sum + value, *count + 1.0),
            _ => seconds.push_back([second, value, 1.0]),
        }
        if now - *memory.since.get_or_insert(now) < self.seconds
            || std::mem::replace(&mut memory.latest, second) == second
        {
            return None;
        }
        memory.window.retain(|_, seconds| {
            seconds.retain(|[at, ..]| second - at <= self.seconds);
            !seconds.is_empty()
        });
        let total =
            |seconds: &VecDeque<[f64; 3]>, which: usize| seconds.iter().map(|figures| figures[which]).sum::<f64>();
        Some(
            memory
                .window
                .values()
                .map(|seconds| total(seconds, 1) / total(seconds, 2))
                .sum::<f64>()
                / memory.window.len() as f64,
        )
    }
}
