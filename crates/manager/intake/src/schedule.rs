//! The terms of schedules, as requests and blueprints give them (docs/schedules.md).

use conclave_schedules::{Rule, Timetable, moment};
use conclave_store::ScheduleTerms;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::error::IntakeError;
use crate::fields::Fields;

/// What a request may say of a schedule.
pub const FIELDS: [&str; 12] = [
    "workflow_id",
    "parameters",
    "execution_arguments",
    "since",
    "until",
    "recurrence",
    "count",
    "weekdays",
    "rrule",
    "slip",
    "stop_on_fail",
    "enabled",
];

/// The terms of a new schedule.
///
/// # Errors
/// [`IntakeError::Malformed`].
pub fn new_terms(body: &Fields, now: Timestamp) -> Result<ScheduleTerms, IntakeError> {
    for name in ["workflow_id", "since"] {
        if body.text(name)?.is_none_or(str::is_empty) {
            return Err(IntakeError::malformed(format!(
                "{name} is missing from json request body"
            )));
        }
    }
    let blank = ScheduleTerms {
        workflow: String::new(),
        parameters: json!({}),
        arguments: json!({}),
        since: now,
        until: None,
        rule: json!({}),
        slip: 0,
        stop_on_fail: false,
        enabled: true,
        next: None,
    };
    terms(body, blank, now)
}

/// What a request makes of the terms that there are. What it does not speak of stays.
///
/// # Errors
/// [`IntakeError::Malformed`].
pub fn terms(body: &Fields, before: ScheduleTerms, now: Timestamp) -> Result<ScheduleTerms, IntakeError> {
    body.only(&FIELDS)?;
    let time = |name: &str| match body.text(name)?.filter(|text| !text.is_empty()) {
        Some(text) => Ok::<_, IntakeError>(Some(moment(text, now)?)),
        None => Ok(None),
    };
    let rule = rule(body, &before.rule)?;
    let mut after = ScheduleTerms {
        workflow: body.text("workflow_id")?.map_or(before.workflow, str::to_owned),
        parameters: body
            .object("parameters")?
            .map_or(before.parameters, |given| given.clone().into()),
        arguments: body
            .object("execution_arguments")?
            .map_or(Ok(before.arguments), arguments)?,
        since: time("since")?.unwrap_or(before.since),
        until: time("until")?.or(before.until),
        rule: serde_json::to_value(&rule).map_err(|error| IntakeError::defect(error.to_string()))?,
        slip: body.number("slip")?.unwrap_or(before.slip),
        stop_on_fail: body.flag("stop_on_fail")?.unwrap_or(before.stop_on_fail),
        enabled: body.flag("enabled")?.unwrap_or(before.enabled),
        next: before.next,
    };
    let table = Timetable::new(&rule, after.since, after.until)?;
    let (was, is) = (
        (before.since, before.until, &before.rule, before.enabled),
        (after.since, after.until, &after.rule, after.enabled),
    );
    // An occurrence that is due stays so when only other things change.
    if was != is {
        after.next = table.after(now).next();
    }
    Ok(after)
}

fn rule(body: &Fields, before: &Value) -> Result<Rule, IntakeError> {
    let text = |name: &str| Ok::<_, IntakeError>(body.text(name)?.filter(|text| !text.is_empty()).map(str::to_owned));
    let count = body
        .number("count")?
        .map(|count| u32::try_from(count).unwrap_or_default());
    let weekdays = body.texts("weekdays")?.filter(|days| !days.is_empty());
    let weekdays = weekdays.map(|days| days.iter().map(|day| day.trim().to_uppercase()).collect::<Vec<_>>());
    let recurrence = text("recurrence")?;
    let is_repeated = recurrence.is_some() || count.is_some() || weekdays.is_some();
    match (text("rrule")?, serde_json::from_value(before.clone())) {
        (Some(_), _) if is_repeated => Err(IntakeError::malformed(
            "`rrule` cannot be provided together with `recurrence`, `weekdays` or `count`.",
        )),
        (Some(rrule), _) => Ok(Rule::Calendar { rrule }),
        (None, Ok(rule @ Rule::Calendar { .. })) if !is_repeated => Ok(rule),
        (
            None,
            Ok(Rule::Repeated {
                recurrence: before,
                count: counted,
                weekdays: days,
            }),
        ) => Ok(Rule::Repeated {
            recurrence: recurrence.or(before),
            count: count.or(counted),
            weekdays: weekdays.or(days),
        }),
        (None, _) => Ok(Rule::Repeated {
            recurrence,
            count,
            weekdays,
        }),
    }
}

/// How executions are run, as it is stored: clients say `dry_run`, blueprints `is_dry_run`.
fn arguments(given: &Map<String, Value>) -> Result<Value, IntakeError> {
    let body = Fields::from(given.clone());
    body.only(&[
        "allow_custom_parameters",
        "force",
        "dry_run",
        "is_dry_run",
        "wait_after_fail",
    ])?;
    let flag = |name: &str| Ok::<_, IntakeError>(body.flag(name)?.unwrap_or_default());
    Ok(json!({
        "allow_custom_parameters": flag("allow_custom_parameters")?, "force": flag("force")?,
        "is_dry_run": flag("dry_run")? || flag("is_dry_run")?,
        "wait_after_fail": body.number("wait_after_fail")?.unwrap_or(600),
    }))
}

/// The schedules that a blueprint declares for a new deployment with these workflows.
pub(crate) fn declared(
    settings: &Value,
    workflows: &Value,
    now: Timestamp,
) -> Result<Vec<(String, ScheduleTerms)>, IntakeError> {
    let schedules = settings["default_schedules"].as_object();
    let read = |(id, schedule): (&String, &Value)| {
        let wrong = |why: String| IntakeError::malformed(format!("deployment_settings.default_schedules.{id}: {why}"));
        let fields = schedule.as_object().into_iter().flatten();
        let named = fields.map(|(name, value)| {
            let name = match name.as_str() {
                "workflow" => "workflow_id",
                "workflow_parameters" => "parameters",
                "stop_after_fail" => "stop_on_fail",
                "default_enabled" => "enabled",
                other => other,
            };
            (name.to_owned(), value.clone())
        });
        let terms = new_terms(&Fields::from(named.collect::<Map<_, _>>()), now);
        let terms = terms.map_err(|error| wrong(error.to_string()))?;
        match workflows.get(&terms.workflow) {
            Some(_) => Ok((id.clone(), terms)),
            None => Err(wrong(format!("there is no workflow {}", terms.workflow))),
        }
    };
    schedules.into_iter().flatten().map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T08:00:30Z".parse().unwrap()
    }

    fn body(fields: Value) -> Fields {
        let Value::Object(fields) = fields else { unreachable!() };
        Fields::from(fields)
    }

    #[test]
    fn what_a_change_does_not_speak_of_stays() {
        let given = json!({
            "workflow_id": "heal", "since": "2026-01-01T09:00:00", "recurrence": "1 day", "weekdays": [" mo"], "count": "5",
            "execution_arguments": {"dry_run": true}, "until": null,
        });
        let terms = new_terms(&body(given), now()).unwrap();
        assert_eq!(terms.next.unwrap().to_string(), "2026-01-05T09:00:00Z");
        assert_eq!(terms.arguments["is_dry_run"], true);
        let change =
            |fields: Value, later: &str| super::terms(&body(fields), terms.clone(), later.parse().unwrap()).unwrap();
        let late = "2026-01-05T09:00:01Z";
        assert_eq!(
            change(json!({"slip": 5}), late).next,
            terms.next,
            "what is due stays due"
        );
        let twice = change(json!({"recurrence": "2 weeks"}), late);
        assert_eq!(twice.next.unwrap().to_string(), "2026-01-12T09:00:00Z");
        assert_eq!(
            twice.rule,
            json!({"recurrence": "2 weeks", "count": 5, "weekdays": ["MO"]})
        );
        let ruled = change(json!({"rrule": "FREQ=DAILY"}), late);
        assert_eq!(ruled.rule, json!({"rrule": "FREQ=DAILY"}));
        let both = super::terms(&body(json!({"rrule": "FREQ=DAILY", "count": 2})), terms.clone(), now());
        assert!(both.unwrap_err().to_string().contains("cannot be provided together"));
    }

    #[test]
    fn blueprints_declare_schedules_in_their_own_words() {
        let settings = |workflow: &str| {
            json!({"default_schedules": {"nightly": {
                "workflow": workflow, "since": "+1 day", "recurrence": "1 d", "default_enabled": false, "stop_after_fail": true,
                "workflow_parameters": {"a": 1}, "execution_arguments": {"force": true},
            }}})
        };
        let found = declared(&settings("heal"), &json!({"heal": {}}), now()).unwrap();
        let [(id, terms)] = found.as_slice() else {
            panic!("{found:?}")
        };
        assert_eq!(
            (id.as_str(), terms.since.to_string().as_str()),
            ("nightly", "2026-01-02T08:00:00Z")
        );
        assert!(terms.stop_on_fail && !terms.enabled && terms.parameters == json!({"a": 1}));
        let refused = declared(&settings("dance"), &json!({}), now()).unwrap_err().to_string();
        assert!(
            refused.contains("default_schedules.nightly: there is no workflow dance"),
            "{refused}"
        );
        assert!(declared(&json!({}), &json!({}), now()).unwrap().is_empty());
    }
}
