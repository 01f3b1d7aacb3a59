//! The page of schedules.

use conclave_auth::Permission;
use conclave_model::stored;
use conclave_model::{ExecutionArguments, Schedule};
use conclave_schedules::{Rule, split_zone, with_zone};
use http::Method;
use jiff::tz::TimeZone;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::form_field::{FormField, field};
use super::side_form::{Entries, Requests, edit, form};
use super::{ResourcePage, ResourceType, action, entry, render_creator, render_optional_time};
use crate::api::{ApiRequest, encode, resource_path};
use crate::components::render_pairs;
use crate::formatting::{entered_time_in_utc, format_entered_time, pluralize, render_time, zone_name};
use crate::layout::Tab;
use crate::status_icons::{StatusIcon, plain_execution_status};

pub(super) static PAGES: &[&dyn ResourcePage] = &[&SCHEDULES];

static SCHEDULES: ResourceType<Schedule> = ResourceType {
    entry: entry(
        "/execution-schedules",
        "Schedules",
        Tab::Resources,
        Permission::ExecutionScheduleList,
    ),
    singular: "schedule",
    keys: |schedule| {
        vec![
            ("id", schedule.id.to_string()),
            ("deployment_id", schedule.deployment_id.to_string()),
        ]
    },
    query: &[("_sort", "next_occurrence")],
    columns: &[
        ("Schedule", |schedule, _| html! { strong { (schedule.id) } }),
        ("Workflow", |schedule, _| render_workflow(schedule)),
        ("Deployment", |schedule, visitor| {
            html! {
                a.plain href=(visitor.resource_url("deployments", &schedule.deployment_id)) { (schedule.deployment_id) }
            }
        }),
        ("Repeats", |schedule, _| render_timing(schedule)),
        ("Next run", |schedule, _| match schedule.next_occurrence {
            _ if !schedule.enabled => StatusIcon::Stopped.with_label("Paused"),
            None => html! { span.dim { "Finished" } },
            next => render_optional_time(next),
        }),
        ("Last run", |schedule, _| {
            match (&schedule.latest_error, schedule.latest_execution_status) {
                (Some(error), _) => StatusIcon::Failed.with_label(error),
                (None, Some(status)) => {
                    let (icon, caption) = plain_execution_status(status);
                    icon.with_label(caption)
                }
                (None, None) => html! {},
            }
        }),
        ("Created by", |schedule, _| render_creator(&schedule.owner)),
    ],
    forms: &[form(
        "New schedule",
        Permission::ExecutionScheduleCreate,
        new_fields,
        new_requests,
    )],
    edits: &[edit("Edit", edit_fields, edit_requests, |schedule| {
        change(
            Method::PATCH,
            schedule,
            json!({"enabled": false, "slip": schedule.slip ^ 1}),
        )
    })
    .adapted_for_cfy(|schedule: &Schedule, body| {
        // `cfy` resets these two unless it is given them.
        for (name, current) in [
            ("slip", json!(schedule.slip)),
            ("stop_on_fail", json!(schedule.stop_on_fail)),
        ] {
            body[name] = body.get(name).cloned().unwrap_or(current);
        }
    })],
    actions: &[
        action("Pause", "Paused", "", |schedule| {
            change(Method::PATCH, schedule, json!({"enabled": false}))
        })
        .relevant_if(|schedule| schedule.enabled && schedule.next_occurrence.is_some()),
        action("Resume", "Resumed", "", |schedule| {
            change(Method::PATCH, schedule, json!({"enabled": true}))
        })
        .relevant_if(|schedule| !schedule.enabled),
        action("Delete", "Deleted", "Future runs will not start.", |schedule| {
            change(Method::DELETE, schedule, json!({}))
        }),
    ],
    description: "A schedule starts a workflow automatically, once or at regular intervals.",
    summary: None,
};

fn path(id: &str, deployment: &str) -> String {
    format!(
        "{}?deployment_id={}",
        resource_path("execution-schedules", id),
        encode(deployment)
    )
}

fn change(method: Method, schedule: &Schedule, body: Value) -> ApiRequest {
    (method, path(&schedule.id, &schedule.deployment_id), body)
}

/// A schedule's rule, as the form shows it.
#[derive(Default)]
struct Repetition {
    /// An interval, a cron expression or an iCalendar rule. A single run has none.
    recurrence: Option<String>,
    zone: Option<String>,
    count: Option<u32>,
    weekdays: Option<String>,
}

impl Repetition {
    fn of(schedule: &Schedule) -> Self {
        match Rule::deserialize(&schedule.rule) {
            Ok(Rule::Calendar { rrule }) => Self {
                recurrence: Some(rrule),
                ..Self::default()
            },
            Ok(Rule::Repeated {
                recurrence: Some(text),
                count,
                weekdays,
            }) => {
                let (zone, recurrence) = split_zone(&text);
                Self {
                    recurrence: Some(recurrence.to_owned()),
                    zone: zone.map(str::to_owned),
                    count,
                    weekdays: weekdays.map(|days| days.join(", ")),
                }
            }
            // The executor reports a rule that it cannot read as the schedule's error.
            Ok(Rule::Repeated { .. }) | Err(_) => Self::default(),
        }
    }
}

fn render_workflow(schedule: &Schedule) -> Markup {
    let arguments: ExecutionArguments = stored::read(&schedule.execution_arguments);
    html! {
        (schedule.workflow_id)
        @if arguments.is_dry_run == Some(true) { span.dim { " (dry run)" } }
        @if arguments.force == Some(true) { span.dim { " (forced)" } }
        @if schedule.parameters.as_object().is_some_and(|values| !values.is_empty()) {
            (render_pairs(&schedule.parameters, ""))
        }
    }
}

fn render_timing(schedule: &Schedule) -> Markup {
    let Repetition {
        recurrence,
        zone,
        count,
        weekdays,
    } = Repetition::of(schedule);
    // The times appear below the name of the schedule's zone, and so are in that zone.
    let own_zone = TimeZone::get(zone.as_deref().unwrap_or("UTC")).ok();
    let render_bound = |time| match own_zone.as_ref().filter(|_| recurrence.is_some()) {
        Some(zone) => html! { (format_entered_time(time, zone)) },
        None => render_time(time),
    };
    html! {
        @match &recurrence {
            Some(text) => { (text) span.dim { " (" (zone.as_deref().unwrap_or("UTC")) ")" } },
            None => "Once",
        }
        @if let Some(days) = weekdays { p.dim { "On " (days) } }
        p.dim { "From " (render_bound(schedule.since.0)) }
        @if let Some(until) = schedule.until { p.dim { "Until " (render_bound(until.0)) } }
        @if let Some(count) = count { p.dim { (pluralize(count as usize, "time")) } }
        @if schedule.stop_on_fail { p.dim { "Stops after a failure" } }
    }
}

fn timing_fields() -> Vec<FormField> {
    vec![
        field("workflow_id", "string", "Workflow")
            .with_hint("It runs without a confirmation, even if it deletes instances, as uninstall does."),
        field("since", "string", "Start time").with_hint("For example, 2027-01-31 22:00 or +2h."),
        field("zone", "string", "Time zone")
            .with_hint("The times of this form are in it, and the runs follow its daylight saving time."),
        field("recurrence", "string", "Repeat every")
            .optional()
            .with_hint("For example, 15 minutes, 1 day or 0 3 * * mon-fri. Leave empty to run once."),
        field("parameters", "dict", "Parameters")
            .optional()
            .with_hint("For example, {scalable_entity_name: web, delta: 1}."),
        field("weekdays", "string", "Only on these weekdays")
            .optional()
            .with_hint("For example, MO, WE."),
        field("until", "string", "End time").optional(),
        field("count", "integer", "Number of runs").optional(),
        field("slip", "integer", "Minutes that a run may be late"),
        field("stop_on_fail", "boolean", "Stop after a failed run"),
    ]
}

fn with_defaults(fields: Vec<FormField>, defaults: &Value) -> Vec<FormField> {
    let with_default = |field: FormField| {
        let default = defaults[field.name].clone();
        field.with_default(default)
    };
    fields.into_iter().map(with_default).collect()
}

fn new_fields(zone: &TimeZone) -> Vec<FormField> {
    let mut fields = vec![
        field("id", "string", "Name"),
        field("deployment_id", "deployment_id", "Deployment"),
    ];
    fields.extend(timing_fields());
    with_defaults(
        fields,
        &json!({"zone": zone_name(zone), "slip": 0, "stop_on_fail": false}),
    )
}

fn edit_fields(schedule: &Schedule, own_zone: &TimeZone) -> Vec<FormField> {
    let Repetition {
        recurrence,
        zone,
        count,
        weekdays,
    } = Repetition::of(schedule);
    // A single run has no zone of its own.
    let zone = match (&recurrence, zone) {
        (None, _) => own_zone.clone(),
        (_, name) => name.and_then(|name| TimeZone::get(&name).ok()).unwrap_or(TimeZone::UTC),
    };
    let parameters = schedule.parameters.as_object().filter(|values| !values.is_empty());
    let current = json!({
        "workflow_id": schedule.workflow_id,
        "since": format_entered_time(schedule.since.0, &zone),
        "zone": zone_name(&zone),
        "recurrence": recurrence,
        "parameters": parameters,
        "weekdays": weekdays,
        "until": schedule.until.map(|until| format_entered_time(until.0, &zone)),
        "count": count,
        "slip": schedule.slip,
        "stop_on_fail": schedule.stop_on_fail,
    });
    with_defaults(timing_fields(), &current)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ScheduleValues<'a> {
    id: &'a str,
    deployment_id: &'a str,
    since: &'a str,
    until: Option<&'a str>,
    zone: &'a str,
    recurrence: Option<&'a str>,
    weekdays: Option<&'a str>,
    count: Option<i64>,
}

/// Returns the fields of the API that `is_sent` selects. One without a value is null.
fn api_fields(entries: &Entries<'_>, is_sent: impl Fn(&str) -> bool) -> Result<Map<String, Value>, String> {
    let values: ScheduleValues<'_> = stored::read(&entries.all);
    // The typed times are in the zone that the form shows, even if another user has changed the schedule's since.
    let shown_zone = entries.shown.get_optional("input.zone").unwrap_or(values.zone);
    let unknown = |_| format!("{shown_zone:?} is not a time zone such as Europe/Berlin.");
    let zone = TimeZone::get(shown_zone.trim()).map_err(unknown)?;
    let is_utc = zone_name(&zone) == "UTC";
    let mut fields = Map::new();
    for name in ["workflow_id", "parameters", "slip", "stop_on_fail"] {
        fields.insert(name.into(), entries.all[name].clone());
    }
    for (name, text) in [("since", Some(values.since)), ("until", values.until)] {
        // A stored time can be one that the clocks repeat, which cannot be entered.
        let time = text
            .filter(|_| is_sent(name))
            .map(|text| entered_time_in_utc(text, &zone));
        fields.insert(name.into(), time.transpose()?.into());
    }
    let (recurrence, rrule) = match values.recurrence.map(str::trim) {
        Some(text) if text.contains("FREQ=") && is_utc => (None, Some(text)),
        Some(text) if text.contains("FREQ=") => return Err("An iCalendar rule needs the time zone UTC.".to_owned()),
        Some(text) if is_utc => (Some(text.to_owned()), None),
        Some(text) => (Some(with_zone(zone_name(&zone), text)), None),
        None if values.weekdays.is_some() => return Err("Weekdays need a value for \"Repeat every\".".to_owned()),
        None => (None, None),
    };
    let weekdays = values
        .weekdays
        .map(|days| Vec::from_iter(days.split(',').map(str::trim)));
    fields.insert("recurrence".into(), recurrence.into());
    fields.insert("rrule".into(), rrule.into());
    fields.insert("weekdays".into(), weekdays.into());
    fields.insert(
        "count".into(),
        values.count.or(values.recurrence.is_none().then_some(1)).into(),
    );
    fields.retain(|name, _| is_sent(name));
    Ok(fields)
}

fn new_requests(entries: &Entries<'_>) -> Requests {
    let values: ScheduleValues<'_> = stored::read(&entries.all);
    let mut body = api_fields(entries, |_| true)?;
    body.retain(|_, value| !value.is_null());
    Ok(vec![(Method::PUT, path(values.id, values.deployment_id), body.into())])
}

fn edit_requests(schedule: &Schedule, entries: &Entries<'_>) -> Requests {
    let is_changed = |name: &str| entries.changed.get(name).is_some();
    let follows_from_change = |name: &str| match name {
        "since" | "until" => is_changed("zone"),
        "recurrence" | "rrule" => is_changed("zone") || is_changed("recurrence"),
        // The count of a single run is 1.
        "count" => is_changed("recurrence"),
        _ => false,
    };
    let current = json!({"until": schedule.until, "parameters": schedule.parameters});
    let mut body = Map::new();
    let mut reset = Vec::new();
    for (name, value) in api_fields(entries, |name| is_changed(name) || follows_from_change(name))? {
        let has_stored_value = !schedule.rule[&name].is_null() || !current[&name].is_null();
        if !value.is_null() && value != json!({}) {
            body.insert(name, value);
        } else if has_stored_value && name != "rrule" {
            reset.push(name);
        }
    }
    body.extend((!reset.is_empty()).then(|| ("reset".to_owned(), json!(reset))));
    Ok(vec![change(Method::PATCH, schedule, body.into())])
}
