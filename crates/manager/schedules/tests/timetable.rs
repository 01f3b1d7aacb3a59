//! Tests the occurrences of each kind of rule, and the decisions about them for arbitrary polling times.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use conclave_schedules::{DueAction, DueSchedule, Postponements, Rule, RuleError, Timetable, decide};
use jiff::Timestamp;
use proptest::prelude::*;

/// A Thursday.
const START: &str = "2026-01-01T08:00:00Z";

fn start() -> Timestamp {
    START.parse().unwrap()
}

fn repeated(recurrence: &str, count: Option<u32>, weekdays: &[&str]) -> Rule {
    Rule::Repeated {
        recurrence: Some(recurrence.to_owned()).filter(|text| !text.is_empty()),
        count,
        weekdays: Some(weekdays.iter().map(|day| (*day).to_owned()).collect()),
    }
}

fn calendar(rrule: &str) -> Rule {
    Rule::Calendar { rrule: rrule.into() }
}

/// Formats the first four occurrences, without the year.
fn first_occurrences(rule: &Rule, until: Option<&str>) -> String {
    let until = until.map(|until| until.parse().unwrap());
    let table = Timetable::new(rule, start(), until).unwrap();
    let times = table.after(Timestamp::UNIX_EPOCH).take(4);
    let formatted: Vec<String> = times.map(|time| time.strftime("%m-%dT%H:%M").to_string()).collect();
    formatted.join(" ")
}

#[test]
fn computes_occurrences_for_each_rule_kind() {
    let weekly = repeated("2 weeks", None, &[]);
    assert_eq!(
        first_occurrences(&weekly, None),
        "01-01T08:00 01-15T08:00 01-29T08:00 02-12T08:00"
    );
    assert_eq!(
        first_occurrences(&weekly, Some("2026-01-15T08:00:00Z")),
        "01-01T08:00 01-15T08:00"
    );
    let weekdays = repeated("1 day", Some(3), &["mo", "FR"]);
    assert_eq!(
        first_occurrences(&weekdays, None),
        "01-02T08:00 01-05T08:00 01-09T08:00"
    );
    let of_month = repeated("1 month", None, &["1su", "l-fr"]);
    assert_eq!(
        first_occurrences(&of_month, None),
        "01-04T08:00 01-30T08:00 02-01T08:00 02-27T08:00"
    );
    assert_eq!(first_occurrences(&repeated("", Some(1), &[]), None), "01-01T08:00");
    let cron = repeated("30 3 * * mon-fri", Some(3), &[]);
    assert_eq!(first_occurrences(&cron, None), "01-02T03:30 01-05T03:30 01-06T03:30");
    let rule = calendar("RRULE:FREQ=DAILY;INTERVAL=3;UNTIL=20260105T000000");
    assert_eq!(first_occurrences(&rule, None), "01-01T08:00 01-04T08:00");
    assert_eq!(
        first_occurrences(&calendar("FREQ=MONTHLY;BYDAY=-1SU;COUNT=2"), None),
        "01-25T08:00 02-22T08:00"
    );
}

#[test]
fn invalid_rules_are_rejected_with_specific_errors() {
    let error_for = |rule: &Rule| Timetable::new(rule, start(), None).unwrap_err();
    for text in ["10 doboshes", "0 days", "61 * * * *", "* * * * * *", "@reboot"] {
        assert_eq!(
            error_for(&repeated(text, None, &[])),
            RuleError::Recurrence(text.into())
        );
    }
    assert_eq!(error_for(&repeated("", Some(2), &[])), RuleError::NoRecurrence);
    assert_eq!(error_for(&repeated("1 day", Some(0), &[])), RuleError::Count(0));
    assert_eq!(
        error_for(&repeated("1 month", None, &["5tu"])),
        RuleError::Weekday("5tu".into())
    );
    assert_eq!(
        error_for(&repeated("1 day", None, &["2mo"])),
        RuleError::WeekdayOfMonth("2mo".into())
    );
    assert_eq!(
        error_for(&repeated("0 3 * * *", None, &["mo"])),
        RuleError::CronWeekdays
    );
    let all_day: Vec<String> = (0..60).map(|n| n.to_string()).collect();
    let too_often = format!("FREQ=YEARLY;BYMINUTE={0};BYSECOND={0}", all_day.join(","));
    for text in [
        "FREQ=OFTEN",
        "",
        "DTSTART:20260101T000000Z\nRRULE:FREQ=DAILY",
        &too_often,
        "FREQ=DAILY;INTERVAL=0",
        "FREQ=MINUTELY;INTERVAL=7;BYHOUR=8",
    ] {
        assert!(matches!(error_for(&calendar(text)), RuleError::Calendar(_)), "{text}");
    }
    let before = Some("2025-01-01T00:00:00Z".parse().unwrap());
    let backwards = Timetable::new(&repeated("1 day", None, &[]), start(), before);
    assert_eq!(backwards.unwrap_err(), RuleError::UntilBeforeSince);
}

/// Generates a rule whose occurrences are at least a minute apart.
fn any_rule() -> impl Strategy<Value = Rule> {
    let interval = (1u16..90, 0usize..6, proptest::option::of(1u32..200), 0usize..4);
    let of_interval = interval.prop_map(|(number, unit, count, days)| {
        let units = ["min", "hours", "days", "w", "months", "years"];
        repeated(&format!("{number} {}", units[unit]), count, &["mo", "we", "sa"][..days])
    });
    let texts = [
        "FREQ=MINUTELY;BYHOUR=8,9,23",
        "FREQ=MINUTELY;INTERVAL=7;BYMINUTE=0,21",
        "FREQ=HOURLY;INTERVAL=5;BYHOUR=3,8,23",
        "FREQ=HOURLY;INTERVAL=5;BYMINUTE=0,30",
        "FREQ=WEEKLY;INTERVAL=3;BYDAY=SU,TU;WKST=SU",
        "FREQ=DAILY;BYMONTH=1,3;COUNT=40",
        "FREQ=MONTHLY;BYSETPOS=-1;BYDAY=MO,TU,WE,TH,FR",
    ];
    let of_calendar = proptest::sample::select(texts.to_vec()).prop_map(calendar);
    let crons = ["*/7 * * * *", "15 3,4 * * sun", "0 0 1 */2 *"];
    let of_cron = (proptest::sample::select(crons.to_vec()), proptest::option::of(1u32..50));
    prop_oneof![
        4 => of_interval,
        1 => of_calendar,
        1 => of_cron.prop_map(|(text, count)| repeated(text, count, &[])),
    ]
}

fn later(time: Timestamp, seconds: i64) -> Timestamp {
    Timestamp::from_second(time.as_second() + seconds).unwrap()
}

proptest! {
    /// The occurrences are the same wherever the iteration starts.
    #[test]
    fn occurrences_do_not_depend_on_iteration_start(rule in any_rule(), from in 0i64..3_000_000) {
        let table = Timetable::new(&rule, start(), None).unwrap();
        let all: Vec<Timestamp> = table.after(later(start(), -1)).take(3000).collect();
        prop_assert!(all.is_sorted_by(|one, next| one < next), "occurrences must be strictly increasing");
        let from = later(start(), from);
        let expected = all.iter().copied().filter(|at| *at > from);
        let expected: Vec<Timestamp> = expected.take(5).collect();
        // If the first 3000 occurrences end too early, there is nothing to compare with.
        if expected.len() == 5 || all.len() < 3000 {
            let found: Vec<Timestamp> = table.after(from).take(5).collect();
            prop_assert_eq!(found, expected);
        }
    }

    /// Managers poll at irregular times, with gaps during which no manager is running.
    #[test]
    fn each_occurrence_starts_at_most_once_and_on_time(
        rule in any_rule(), slip in 0i32..30, polls in prop::collection::vec((1i64..7200, any::<bool>()), 1..60),
    ) {
        let table = Timetable::new(&rule, start(), None).unwrap();
        let created = later(start(), -1);
        let mut next = table.after(created).next();
        let mut now = created;
        let mut started: Vec<Timestamp> = Vec::new();
        for (pause, is_busy) in polls {
            let earlier = now;
            now = later(now, pause);
            let Some(due) = next.filter(|due| *due <= now) else { continue };
            let decision = decide(&DueSchedule { timetable: &table, due, now, seen_at: now, slip, is_busy });
            let earliest = later(now, -60 - 60 * i64::from(slip));
            let may_start = table.after(earlier.max(later(earliest, -1))).take_while(|at| *at <= now).last();
            match decision.action {
                DueAction::Start(at) => {
                    prop_assert!(!is_busy && Some(at) == may_start);
                    prop_assert!(started.last().is_none_or(|last| *last < at), "an occurrence must not start twice");
                    started.push(at);
                }
                DueAction::Busy(at) => prop_assert!(is_busy && Some(at) == may_start),
                DueAction::TooLate => prop_assert_eq!(may_start, None),
            }
            prop_assert_eq!(decision.next, table.after(now).next(), "all earlier occurrences must be handled");
            next = decision.next;
        }
    }
}

#[test]
fn only_the_time_until_a_manager_saw_an_occurrence_makes_it_late() {
    let table = Timetable::new(&repeated("1 day", None, &[]), start(), None).unwrap();
    let action = |seen_after, slip| {
        let schedule = DueSchedule {
            timetable: &table,
            due: start(),
            now: later(start(), 7200),
            seen_at: later(start(), seen_after),
            slip,
            is_busy: false,
        };
        decide(&schedule).action
    };
    assert_eq!(action(-600, 0), DueAction::Start(start()));
    assert_eq!(action(60, 0), DueAction::Start(start()));
    assert_eq!(action(61, 0), DueAction::TooLate);
    assert_eq!(action(360, 5), DueAction::Start(start()));
    assert_eq!(action(361, 5), DueAction::TooLate);
}

#[test]
fn an_occurrence_is_postponed_for_a_minute_plus_its_slip_after_its_first_attempt() {
    let mut postponements = Postponements::default();
    assert!(postponements.postpone("early", start(), 1));
    assert!(postponements.postpone("early", later(start(), 120), 1));
    assert!(!postponements.postpone("early", later(start(), 121), 1));
    assert!(postponements.postpone("late", later(start(), 3600), 0));
    postponements.retain(|occurrence| *occurrence == "late");
    assert!(postponements.postpone("early", later(start(), 3661), 0));
    assert!(!postponements.postpone("late", later(start(), 3661), 0));
}
