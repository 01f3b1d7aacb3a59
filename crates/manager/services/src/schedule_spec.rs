//! Parses schedule definitions from requests and blueprints (docs/applications/automation.md#schedules).

use conclave_model::stored::DeclaredSettings;
use conclave_model::{
    DEFAULT_WAIT_AFTER_FAIL, ExecutionArguments, OptionalScheduleField, PutSchedule, ScheduleId, Strictness, non_empty,
};
use conclave_schedules::{Rule, Timetable, parse_schedule_time};
use conclave_store::ScheduleSpec;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{Error, Result};

/// Parses the definition of a new schedule.
pub(crate) fn new_schedule_spec(request: PutSchedule, now: Timestamp) -> Result<ScheduleSpec> {
    for (name, value) in [("workflow_id", &request.workflow_id), ("since", &request.since)] {
        non_empty(value.as_deref()).ok_or_else(|| Error::bad_request(format!("{name} is missing")))?;
    }
    let defaults = ScheduleSpec {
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
    update_schedule_spec(request, defaults, now)
}

/// Applies a request to an existing schedule definition. Fields that the request omits keep their values.
pub(crate) fn update_schedule_spec(request: PutSchedule, before: ScheduleSpec, now: Timestamp) -> Result<ScheduleSpec> {
    let time = |text: Option<String>| non_empty(text).map(|text| parse_schedule_time(&text, now)).transpose();
    let is_reset = |field| request.reset.contains(&field);
    let keeps_parameters = request.parameters.is_empty() && !is_reset(OptionalScheduleField::Parameters);
    let kept_until = before.until.filter(|_| !is_reset(OptionalScheduleField::Until));
    let rule = parse_rule(&request, &before.rule)?;
    let arguments = request
        .execution_arguments
        .filter(|arguments| *arguments != ExecutionArguments::default());
    let mut after = ScheduleSpec {
        workflow: request.workflow_id.unwrap_or(before.workflow),
        parameters: if keeps_parameters {
            before.parameters
        } else {
            request.parameters.into()
        },
        arguments: arguments.map_or(before.arguments, |arguments| json!(with_defaults(&arguments))),
        since: time(request.since)?.unwrap_or(before.since),
        until: time(request.until)?.or(kept_until),
        rule: serde_json::to_value(&rule)?,
        slip: request.slip.unwrap_or(before.slip),
        stop_on_fail: request.stop_on_fail.unwrap_or(before.stop_on_fail),
        enabled: request.enabled.unwrap_or(before.enabled),
        next: before.next,
    };
    let table = Timetable::new(&rule, after.since, after.until)?;
    let old_timing = (before.since, before.until, &before.rule, before.enabled);
    let new_timing = (after.since, after.until, &after.rule, after.enabled);
    // An occurrence that is already due stays due if only unrelated fields change.
    if old_timing != new_timing {
        after.next = table.after(now).next();
    }
    Ok(after)
}

fn parse_rule(request: &PutSchedule, before: &Value) -> Result<Rule> {
    let count = request.count.map(i32::unsigned_abs);
    let weekdays: Vec<_> = request.weekdays.iter().map(|day| day.trim().to_uppercase()).collect();
    let weekdays = Some(weekdays).filter(|days| !days.is_empty());
    let recurrence = non_empty(request.recurrence.clone());
    let keeps = |field| !request.reset.contains(&field);
    let is_repeated = recurrence.is_some() || count.is_some() || weekdays.is_some();
    match (non_empty(request.rrule.clone()), serde_json::from_value(before.clone())) {
        (Some(_), _) if is_repeated => Err(Error::bad_request(
            "`rrule` cannot be provided together with `recurrence`, `weekdays` or `count`.",
        )),
        (Some(rrule), _) => Ok(Rule::Calendar { rrule }),
        (None, Ok(rule @ Rule::Calendar { .. })) if !is_repeated => Ok(rule),
        (
            None,
            Ok(Rule::Repeated {
                recurrence: before,
                count: previous_count,
                weekdays: days,
            }),
        ) => Ok(Rule::Repeated {
            recurrence: recurrence.or(before.filter(|_| keeps(OptionalScheduleField::Recurrence))),
            count: count.or(previous_count.filter(|_| keeps(OptionalScheduleField::Count))),
            weekdays: weekdays.or(days.filter(|_| keeps(OptionalScheduleField::Weekdays))),
        }),
        (None, _) => Ok(Rule::Repeated {
            recurrence,
            count,
            weekdays,
        }),
    }
}

/// Refuses a new timing under which an enabled schedule would never start its workflow.
pub(crate) fn reject_if_never_due(spec: &ScheduleSpec, now: Timestamp) -> Result<()> {
    if spec.enabled && spec.next.is_none() {
        return Err(Error::bad_request(format!(
            "since: the schedule would never run, because it has no occurrence after the current time, {now:.0}"
        )));
    }
    Ok(())
}

/// Converts execution arguments to their stored form. Clients send `dry_run`, whereas blueprints use `is_dry_run`.
fn with_defaults(arguments: &ExecutionArguments) -> ExecutionArguments {
    ExecutionArguments {
        allow_custom_parameters: arguments.allow_custom_parameters.or(Some(false)),
        force: arguments.force.or(Some(false)),
        is_dry_run: Some([arguments.dry_run, arguments.is_dry_run].contains(&Some(true))),
        dry_run: None,
        wait_after_fail: arguments.wait_after_fail.or(Some(DEFAULT_WAIT_AFTER_FAIL)),
    }
}

/// Parses the default schedules that a blueprint declares for a new deployment with these workflows.
pub(crate) fn parse_default_schedules(
    settings: &DeclaredSettings,
    has_workflow: impl Fn(&str) -> bool,
    now: Timestamp,
) -> Result<Vec<(ScheduleId, ScheduleSpec)>> {
    let parse_schedule = |(id, schedule): (&String, &Value)| {
        let invalid =
            |reason: String| Error::bad_request(format!("deployment_settings.default_schedules.{id}: {reason}"));
        let fields = schedule.as_object().into_iter().flatten();
        let renamed = fields.map(|(name, value)| {
            let name = match name.as_str() {
                "workflow" => "workflow_id",
                "workflow_parameters" => "parameters",
                "stop_after_fail" => "stop_on_fail",
                "default_enabled" => "enabled",
                other => other,
            };
            (name.to_owned(), value.clone())
        });
        let request =
            conclave_model::parse("", renamed.collect(), Strictness::Strict).map_err(|error| invalid(error.0))?;
        let spec = new_schedule_spec(request, now).map_err(|error| invalid(error.message))?;
        if !has_workflow(&spec.workflow) {
            return Err(invalid(format!("there is no workflow {}", spec.workflow)));
        }
        Ok((ScheduleId(id.clone()), spec))
    };
    settings.default_schedules.iter().map(parse_schedule).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T08:00:30Z".parse().unwrap()
    }

    fn body(fields: Value) -> PutSchedule {
        conclave_model::parse("", fields, conclave_model::Strictness::Strict).unwrap()
    }

    #[test]
    fn update_keeps_omitted_fields() {
        let request = json!({
            "workflow_id": "heal",
            "since": "2026-01-01T09:00:00",
            "recurrence": "1 day",
            "weekdays": [" mo"],
            "count": "5",
            "execution_arguments": {"dry_run": true},
            "until": null,
        });
        let spec = new_schedule_spec(body(request), now()).unwrap();
        assert_eq!(spec.next.unwrap().to_string(), "2026-01-05T09:00:00Z");
        assert_eq!(spec.arguments["is_dry_run"], true);
        let change = |fields: Value, later: &str| {
            super::update_schedule_spec(body(fields), spec.clone(), later.parse().unwrap()).unwrap()
        };
        let late = "2026-01-05T09:00:01Z";
        assert_eq!(
            change(json!({"slip": 5}), late).next,
            spec.next,
            "a due occurrence stays due"
        );
        let biweekly = change(json!({"recurrence": "2 weeks"}), late);
        assert_eq!(biweekly.next.unwrap().to_string(), "2026-01-12T09:00:00Z");
        assert_eq!(
            biweekly.rule,
            json!({"recurrence": "2 weeks", "count": 5, "weekdays": ["MO"]})
        );
        let with_rrule = change(json!({"rrule": "FREQ=DAILY"}), late);
        assert_eq!(with_rrule.rule, json!({"rrule": "FREQ=DAILY"}));
        let both = super::update_schedule_spec(body(json!({"rrule": "FREQ=DAILY", "count": 2})), spec.clone(), now());
        assert!(both.unwrap_err().to_string().contains("cannot be provided together"));
    }

    #[test]
    fn default_schedules_use_blueprint_field_names() {
        let settings = |workflow: &str| {
            let settings = json!({"default_schedules": {"nightly": {
                "workflow": workflow,
                "since": "+1 day",
                "recurrence": "1 d",
                "default_enabled": false,
                "stop_after_fail": true,
                "workflow_parameters": {"a": 1},
                "execution_arguments": {"force": true},
            }}});
            conclave_model::stored::read::<DeclaredSettings>(&settings)
        };
        let schedules = parse_default_schedules(&settings("heal"), |name| name == "heal", now()).unwrap();
        let [(id, spec)] = schedules.as_slice() else {
            panic!("{schedules:?}")
        };
        assert_eq!(
            (id.as_str(), spec.since.to_string().as_str()),
            ("nightly", "2026-01-02T08:00:00Z")
        );
        assert!(spec.stop_on_fail && !spec.enabled && spec.parameters == json!({"a": 1}));
        let error = parse_default_schedules(&settings("dance"), |_| false, now())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("default_schedules.nightly: there is no workflow dance"),
            "{error}"
        );
        assert!(
            parse_default_schedules(&DeclaredSettings::default(), |_| false, now())
                .unwrap()
                .is_empty()
        );
    }
}
