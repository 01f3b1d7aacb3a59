//! Parses schedule definitions from requests and blueprints (docs/schedules.md).

use conclave_schedules::{Rule, Timetable, parse_schedule_time};
use conclave_store::ScheduleSpec;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::error::ResourceServiceError;
use crate::fields::Fields;

/// The fields that a schedule request may contain.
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

/// Parses the definition of a new schedule.
///
/// # Errors
/// [`ResourceServiceError::Malformed`] if a field is missing or invalid.
pub fn new_schedule_spec(body: &Fields, now: Timestamp) -> Result<ScheduleSpec, ResourceServiceError> {
    for name in ["workflow_id", "since"] {
        if body.string(name)?.is_none_or(str::is_empty) {
            return Err(ResourceServiceError::malformed(format!(
                "{name} is missing from json request body"
            )));
        }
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
    update_schedule_spec(body, defaults, now)
}

/// Applies a request to an existing schedule definition. Fields that the request omits keep their values.
///
/// # Errors
/// [`ResourceServiceError::Malformed`] if a field is unknown or invalid.
pub fn update_schedule_spec(
    body: &Fields,
    before: ScheduleSpec,
    now: Timestamp,
) -> Result<ScheduleSpec, ResourceServiceError> {
    body.allow_only(&FIELDS)?;
    let time = |name: &str| match body.string(name)?.filter(|text| !text.is_empty()) {
        Some(text) => Ok::<_, ResourceServiceError>(Some(parse_schedule_time(text, now)?)),
        None => Ok(None),
    };
    let rule = parse_rule(body, &before.rule)?;
    let mut after = ScheduleSpec {
        workflow: body.string("workflow_id")?.map_or(before.workflow, str::to_owned),
        parameters: body
            .object("parameters")?
            .map_or(before.parameters, |fields| fields.clone().into()),
        arguments: body
            .object("execution_arguments")?
            .map_or(Ok(before.arguments), parse_execution_arguments)?,
        since: time("since")?.unwrap_or(before.since),
        until: time("until")?.or(before.until),
        rule: serde_json::to_value(&rule).map_err(|error| ResourceServiceError::internal(error.to_string()))?,
        slip: body.number("slip")?.unwrap_or(before.slip),
        stop_on_fail: body.flag("stop_on_fail")?.unwrap_or(before.stop_on_fail),
        enabled: body.flag("enabled")?.unwrap_or(before.enabled),
        next: before.next,
    };
    let table = Timetable::new(&rule, after.since, after.until)?;
    let (old_timing, new_timing) = (
        (before.since, before.until, &before.rule, before.enabled),
        (after.since, after.until, &after.rule, after.enabled),
    );
    // An occurrence that is already due stays due if only unrelated fields change.
    if old_timing != new_timing {
        after.next = table.after(now).next();
    }
    Ok(after)
}

fn parse_rule(body: &Fields, before: &Value) -> Result<Rule, ResourceServiceError> {
    let text = |name: &str| {
        Ok::<_, ResourceServiceError>(body.string(name)?.filter(|text| !text.is_empty()).map(str::to_owned))
    };
    let count = body
        .number("count")?
        .map(|count| u32::try_from(count).unwrap_or_default());
    let weekdays = body.strings("weekdays")?.filter(|days| !days.is_empty());
    let weekdays = weekdays.map(|days| days.iter().map(|day| day.trim().to_uppercase()).collect::<Vec<_>>());
    let recurrence = text("recurrence")?;
    let is_repeated = recurrence.is_some() || count.is_some() || weekdays.is_some();
    match (text("rrule")?, serde_json::from_value(before.clone())) {
        (Some(_), _) if is_repeated => Err(ResourceServiceError::malformed(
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
            recurrence: recurrence.or(before),
            count: count.or(previous_count),
            weekdays: weekdays.or(days),
        }),
        (None, _) => Ok(Rule::Repeated {
            recurrence,
            count,
            weekdays,
        }),
    }
}

/// Converts execution arguments to their stored form. Clients send `dry_run`, whereas blueprints use `is_dry_run`.
fn parse_execution_arguments(fields: &Map<String, Value>) -> Result<Value, ResourceServiceError> {
    let body = Fields::from(fields.clone());
    body.allow_only(&[
        "allow_custom_parameters",
        "force",
        "dry_run",
        "is_dry_run",
        "wait_after_fail",
    ])?;
    let flag = |name: &str| Ok::<_, ResourceServiceError>(body.flag(name)?.unwrap_or_default());
    Ok(json!({
        "allow_custom_parameters": flag("allow_custom_parameters")?, "force": flag("force")?,
        "is_dry_run": flag("dry_run")? || flag("is_dry_run")?,
        "wait_after_fail": body.number("wait_after_fail")?.unwrap_or(600),
    }))
}

/// Parses the default schedules that a blueprint declares for a new deployment with these workflows.
pub(crate) fn parse_default_schedules(
    settings: &Value,
    workflows: &Value,
    now: Timestamp,
) -> Result<Vec<(String, ScheduleSpec)>, ResourceServiceError> {
    let schedules = settings["default_schedules"].as_object();
    let parse_schedule = |(id, schedule): (&String, &Value)| {
        let invalid = |reason: String| {
            ResourceServiceError::malformed(format!("deployment_settings.default_schedules.{id}: {reason}"))
        };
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
        let spec = new_schedule_spec(&Fields::from(renamed.collect::<Map<_, _>>()), now);
        let spec = spec.map_err(|error| invalid(error.to_string()))?;
        match workflows.get(&spec.workflow) {
            Some(_) => Ok((id.clone(), spec)),
            None => Err(invalid(format!("there is no workflow {}", spec.workflow))),
        }
    };
    schedules.into_iter().flatten().map(parse_schedule).collect()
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
    fn update_keeps_omitted_fields() {
        let request = json!({
            "workflow_id": "heal", "since": "2026-01-01T09:00:00", "recurrence": "1 day", "weekdays": [" mo"], "count": "5",
            "execution_arguments": {"dry_run": true}, "until": null,
        });
        let spec = new_schedule_spec(&body(request), now()).unwrap();
        assert_eq!(spec.next.unwrap().to_string(), "2026-01-05T09:00:00Z");
        assert_eq!(spec.arguments["is_dry_run"], true);
        let change = |fields: Value, later: &str| {
            super::update_schedule_spec(&body(fields), spec.clone(), later.parse().unwrap()).unwrap()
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
        let both = super::update_schedule_spec(&body(json!({"rrule": "FREQ=DAILY", "count": 2})), spec.clone(), now());
        assert!(both.unwrap_err().to_string().contains("cannot be provided together"));
    }

    #[test]
    fn default_schedules_use_blueprint_field_names() {
        let settings = |workflow: &str| {
            json!({"default_schedules": {"nightly": {
                "workflow": workflow, "since": "+1 day", "recurrence": "1 d", "default_enabled": false, "stop_after_fail": true,
                "workflow_parameters": {"a": 1}, "execution_arguments": {"force": true},
            }}})
        };
        let schedules = parse_default_schedules(&settings("heal"), &json!({"heal": {}}), now()).unwrap();
        let [(id, spec)] = schedules.as_slice() else {
            panic!("{schedules:?}")
        };
        assert_eq!(
            (id.as_str(), spec.since.to_string().as_str()),
            ("nightly", "2026-01-02T08:00:00Z")
        );
        assert!(spec.stop_on_fail && !spec.enabled && spec.parameters == json!({"a": 1}));
        let error = parse_default_schedules(&settings("dance"), &json!({}), now())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("default_schedules.nightly: there is no workflow dance"),
            "{error}"
        );
        assert!(
            parse_default_schedules(&json!({}), &json!({}), now())
                .unwrap()
                .is_empty()
        );
    }
}
