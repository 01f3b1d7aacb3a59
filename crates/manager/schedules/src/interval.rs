//! Parses human-readable intervals such as `2 weeks` and `30min`.

use jiff::Span;
use rrule::Frequency;

/// The spellings of each unit. Each may be followed by `s`.
const UNITS: [(&[&str], Frequency); 7] = [
    (&["sec", "second"], Frequency::Secondly),
    (&["min", "minute"], Frequency::Minutely),
    (&["h", "hour"], Frequency::Hourly),
    (&["d", "day"], Frequency::Daily),
    (&["w", "week"], Frequency::Weekly),
    (&["mo", "month"], Frequency::Monthly),
    (&["y", "year"], Frequency::Yearly),
];

/// A positive number of time units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Interval {
    pub(crate) number: u16,
    pub(crate) unit: Frequency,
}

impl Interval {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = text.split_at(digits);
        let unit = unit.trim_start();
        let matches_unit = |name: &&str| unit == *name || unit.strip_suffix('s') == Some(*name);
        let (_, unit) = UNITS.iter().find(|(names, _)| names.iter().any(matches_unit))?;
        let number = number.parse().ok().filter(|number| *number > 0)?;
        Some(Self { number, unit: *unit })
    }

    pub(crate) fn span(self) -> Span {
        let span = Span::new();
        let number = i64::from(self.number);
        match self.unit {
            Frequency::Secondly => span.seconds(number),
            Frequency::Minutely => span.minutes(number),
            Frequency::Hourly => span.hours(number),
            Frequency::Daily => span.days(number),
            Frequency::Weekly => span.weeks(number),
            Frequency::Monthly => span.months(number),
            // A `Span` can hold only a limited number of years.
            Frequency::Yearly => span.years(number.min(9999)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_unit_spellings() {
        let parse = |text| Interval::parse(text).map(|interval| (interval.number, interval.unit));
        assert_eq!(parse("2 weeks"), Some((2, Frequency::Weekly)));
        assert_eq!(parse("30min"), Some((30, Frequency::Minutely)));
        assert_eq!(parse("1 mo"), Some((1, Frequency::Monthly)));
        assert_eq!(parse("10 seconds"), Some((10, Frequency::Secondly)));
        for text in [
            "",
            "2",
            "weeks",
            "0 days",
            "-1 day",
            "2 doboshes",
            "1 dayss",
            "70000 days",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
