//! The route that serves the availability of a period.

use axum::Json;
use axum::extract::{Query, State};
use conclave_runtime::clock;
use conclave_status::{Availability, Period};
use http::StatusCode;
use jiff::Timestamp;
use serde::Deserialize;

use crate::StatusApi;
use crate::records::{Failure, undecodable};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct AvailabilityQuery {
    month: Option<String>,
    from: Option<String>,
    to: Option<String>,
}

impl AvailabilityQuery {
    fn period(&self, now: Timestamp) -> Result<Period, String> {
        if let Some(month) = &self.month {
            if self.from.is_some() || self.to.is_some() {
                return Err("month cannot be combined with from or to".into());
            }
            let period = format!("{month}-01").parse().ok().and_then(Period::month_of);
            return period.ok_or_else(|| "month must be a month such as 2026-11".into());
        }
        let to = parse_time("to", self.to.as_deref())?.unwrap_or(now);
        let from = parse_time("from", self.from.as_deref())?.unwrap_or(Period::last_30_days(to).from);
        if from > to {
            return Err("from must not be later than to".into());
        }
        Ok(Period { from, to })
    }
}

pub(crate) fn parse_time(name: &str, text: Option<&str>) -> Result<Option<Timestamp>, String> {
    let Some(text) = text else { return Ok(None) };
    let time = text.parse().or_else(|_| format!("{text}T00:00:00Z").parse());
    time.map(Some)
        .map_err(|_: jiff::Error| format!("{name} must be a date, or a time such as 2026-11-01T08:00:00Z"))
}

pub(crate) async fn availability(
    State(api): State<StatusApi>,
    Query(query): Query<AvailabilityQuery>,
) -> Result<Json<Availability>, Failure> {
    let unavailable_since = api.collector.shared().await.status.unavailable_since();
    let now = clock::now();
    let period = query.period(now).map_err(|reason| (StatusCode::BAD_REQUEST, reason))?;
    let state = api.consensus.state().borrow().clone();
    Availability::compute(&state, period, unavailable_since, now)
        .map(Json)
        .map_err(undecodable)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn period(month: Option<&str>, from: Option<&str>, to: Option<&str>) -> Result<String, String> {
        let [month, from, to] = [month, from, to].map(|text| text.map(str::to_owned));
        let period = AvailabilityQuery { month, from, to }.period("2026-12-31T12:00:00Z".parse().unwrap())?;
        Ok(format!("{} {}", period.from, period.to))
    }

    #[test]
    fn a_period_is_a_month_or_a_range() {
        let november = Ok("2026-11-01T00:00:00Z 2026-12-01T00:00:00Z".to_owned());
        assert_eq!(period(Some("2026-11"), None, None), november);
        assert_eq!(
            period(None, Some("2026-11-01"), Some("2026-12-01T01:00:00+01:00")),
            november
        );
        assert_eq!(period(None, None, Some("2026-12-01")), november);
        for month in ["2026-13", "9999-12", "november"] {
            assert!(period(Some(month), None, None).unwrap_err().starts_with("month must"));
        }
        assert!(period(Some("2026-11"), Some("2026-11-01"), None).is_err());
        assert!(
            period(None, Some("2027-01-01"), None)
                .unwrap_err()
                .starts_with("from must not")
        );
        assert!(period(None, None, Some("now")).unwrap_err().starts_with("to must"));
    }
}
