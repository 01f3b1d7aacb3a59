//! Generic pages that list, create and delete resources such as plugins, secrets and users. Tables in the submodules
//! describe each resource type.

mod access;
mod admin;
mod tenant_resources;

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_runtime::clock;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::{Value, json};

use super::actions::confirm_button;
use super::commands::{ApiRequest, render_commands};
use super::inputs::Form;
use super::lists::List;
use crate::api::{ApiError, encode, items, text};
use crate::form_data::FormData;
use crate::formatting::{ago, capitalize, format_duration, parse_time, pluralize};
use crate::layout::{Page, Tab};
use crate::live::{error_response, page_response};
use crate::permissions::Permissions;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// A resource type. Its page has the same path as its list in the REST API.
pub(crate) struct ResourceType {
    pub(crate) path: &'static str,
    /// Label in the menu.
    pub(crate) title: &'static str,
    pub(crate) tab: Tab,
    /// Permission that is required to see the list.
    pub(crate) permission: &'static str,
    /// Singular noun. The plural is formed by adding `s`.
    singular: &'static str,
    /// The fields that identify a resource.
    keys: &'static [&'static str],
    /// Additional query parameters for the list request.
    query: &'static [(&'static str, &'static str)],
    columns: &'static [(&'static str, Cell)],
    /// Forms that the page offers.
    forms: &'static [ResourceForm],
    /// Actions on a single resource.
    actions: &'static [RowAction],
    /// Description that the empty state shows.
    description: &'static str,
}

type Cell = fn(&Value, &Visitor) -> Markup;

/// A form that submits one API request.
struct ResourceForm {
    label: &'static str,
    permission: &'static str,
    /// The form's fields, in the format of blueprint inputs.
    fields: fn() -> Value,
    request: fn(&Value) -> ApiRequest,
    /// The response field that is shown once after submission.
    reveals: Option<&'static str>,
}

impl ResourceForm {
    fn example(&self) -> ApiRequest {
        let fields = (self.fields)();
        (self.request)(&placeholders(
            fields.as_object().into_iter().flatten().map(|(name, _)| name.as_str()),
        ))
    }
}

/// Returns an object that maps each field name to its uppercase form.
fn placeholders<'n>(names: impl Iterator<Item = &'n str>) -> Value {
    names.map(|name| (name, name.to_uppercase())).collect()
}

/// An action on a single resource.
struct RowAction {
    label: &'static str,
    permission: &'static str,
    /// Warning for the confirmation dialog. It is empty if the action needs no confirmation.
    warning: &'static str,
    is_offered: fn(&Value) -> bool,
    method: Method,
    path: fn(&Value) -> String,
    body: fn() -> Value,
    reveals: Option<&'static str>,
}

impl RowAction {
    fn request(&self, item: &Value) -> ApiRequest {
        (self.method.clone(), (self.path)(item), (self.body)())
    }

    const fn offered_if(mut self, is_offered: fn(&Value) -> bool) -> Self {
        self.is_offered = is_offered;
        self
    }

    /// Builds a delete action. `warning` describes the effect on other resources.
    const fn delete(permission: &'static str, warning: &'static str, path: fn(&Value) -> String) -> Self {
        Self {
            label: "Delete",
            permission,
            warning,
            is_offered: |_| true,
            method: Method::DELETE,
            path,
            body: || json!({}),
            reveals: None,
        }
    }
}

/// Returns all resource types in menu order.
pub(crate) fn resource_types() -> impl Iterator<Item = &'static ResourceType> {
    tenant_resources::RESOURCE_TYPES
        .iter()
        .chain(admin::RESOURCE_TYPES)
        .chain(access::RESOURCE_TYPES)
}

fn resource_type(visitor: &Visitor) -> Result<&'static ResourceType, ApiError> {
    let found = resource_types().find(|resource_type| resource_type.path.trim_start_matches('/') == visitor.id);
    found.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "This page does not exist."))
}

/// The result of a form submission.
#[derive(Default)]
struct Outcome<'d> {
    /// The form to show, including any validation errors.
    form: Option<(&'static ResourceForm, Form<'d>)>,
    error: Option<String>,
    /// A resource name and the value that is revealed once.
    revealed: Option<(String, String)>,
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let kind = resource_type(&visitor)?;
    let spec = kind.forms.iter().find(|spec| spec.label == visitor.param("new"));
    let fields = spec.map(|spec| (spec.fields)()).unwrap_or_default();
    let mut outcome = Outcome::default();
    if let Some(spec) = spec {
        let mut form = Form::for_inputs(&fields);
        form.prefill(&visitor.query);
        form.load_suggestions(&visitor).await?;
        outcome.form = Some((spec, form));
    }
    render(&visitor, kind, &outcome).await
}

async fn render(visitor: &Visitor, kind: &'static ResourceType, outcome: &Outcome<'_>) -> Result<Page, ApiError> {
    let (list, permissions) = tokio::join!(List::load(visitor, kind.path, kind.query), visitor.permissions());
    let (list, permissions) = (list?, permissions?);
    let may_act = kind
        .actions
        .iter()
        .any(|row_action| permissions.allows(row_action.permission));
    let form = outcome
        .form
        .as_ref()
        .filter(|(spec, _)| permissions.allows(spec.permission));
    let unconfirmed = kind
        .actions
        .iter()
        .filter(|row_action| row_action.warning.is_empty() && permissions.allows(row_action.permission));
    let examples: Vec<_> = unconfirmed
        .map(|row_action| row_action.request(&placeholders(kind.keys.iter().copied())))
        .collect();
    let main = html! {
        div.head {
            div { h1 { (kind.title) } p.dim { (capitalize(&pluralize(list.total(), kind.singular))) } }
            div.row {
                @for spec in kind.forms.iter().filter(|spec| permissions.allows(spec.permission)) {
                    a.button href={(visitor.page_url(kind.path)) "?new=" (encode(spec.label))} { (spec.label) }
                }
            }
        }
        @if let Some(error) = &outcome.error { p.say.told role="alert" { (StatusIcon::Failed.decorative()) span { (error) } } }
        @if let Some((name, value)) = &outcome.revealed {
            section.area.told role="status" {
                h2 { (name) }
                div.cmd { code.revealed { (value) } button.quiet type="button" data-copy { "Copy" } }
                p.dim.small { "This value will be hidden after 30 seconds." }
            }
        }
        div.split[form.is_some()] {
            div {
                @if kind.path != "/audit" { (list.search(visitor, "Search by name")) }
                @if list.items().is_empty() {
                    (list.empty_state(visitor, &html! { h2 { "No " (kind.singular) "s yet" } p.dim { (kind.description) } }))
                } @else {
                    div.scroll tabindex="0" role="region" aria-label=(kind.title) { table {
                        thead { tr {
                            @for (name, _) in kind.columns { th { (name) } }
                            @if may_act { th { span.sr { "Actions" } } }
                        } }
                        tbody { @for item in list.items() { tr {
                            @for (_, cell) in kind.columns { td { (cell(item, visitor)) } }
                            @if may_act { td { div.row.acts { (render_actions(visitor, kind, item, permissions)) } } }
                        } } }
                    } }
                    (list.pagination(visitor))
                    (render_commands(visitor, &examples))
                }
            }
            @if let Some((spec, form)) = form {
                aside.area aria-labelledby="new" {
                    div.title { h2 #new { (spec.label) } a.plain.dim href=(visitor.page_url(kind.path)) aria-label="Close form" { "Close" } }
                    form.form method="post" {
                        (form.html())
                        div.row { button.main name="new" value=(spec.label) { (spec.label) } }
                        (render_commands(visitor, &[spec.example()]))
                    }
                }
            }
        }
    };
    Ok(Page::new(kind.title, kind.tab, main))
}

fn render_actions(visitor: &Visitor, kind: &ResourceType, item: &Value, permissions: &Permissions) -> Markup {
    let name = text(item, kind.keys[0]);
    let key_fields: Vec<(&str, &str)> = kind.keys.iter().map(|key| (*key, text(item, key))).collect();
    let key_fields = &serde_urlencoded::to_string(key_fields).unwrap_or_default();
    let offered = kind
        .actions
        .iter()
        .filter(|row_action| permissions.allows(row_action.permission) && (row_action.is_offered)(item));
    html! {
        @for row_action in offered {
            @if row_action.warning.is_empty() {
                form method="post" { input type="hidden" name="of" value=(key_fields); button.quiet name="action" value=(row_action.label) { (row_action.label) } }
            } @else {
                (confirm_button(visitor, row_action.label, key_fields, name, row_action.warning, row_action.request(item)))
            }
        }
    }
}

/// Handles a submitted form or a row action.
pub(super) async fn submit(visitor: Arc<Visitor>, form_data: FormData) -> Response {
    let kind = match resource_type(&visitor) {
        Ok(kind) => kind,
        Err(error) => return error_response(&visitor, &error).await,
    };
    let spec = kind.forms.iter().find(|spec| spec.label == form_data.get("new"));
    let fields = spec.map(|spec| (spec.fields)()).unwrap_or_default();
    let mut outcome = Outcome::default();
    let mut status = StatusCode::OK;
    if let Some(spec) = spec {
        let mut form = Form::for_inputs(&fields);
        let error = match form.parse(&form_data) {
            None => None,
            Some(values) => match send_request(&visitor, (spec.request)(&values), spec.reveals).await {
                Ok(None) => return Redirect::to(&visitor.page_url(kind.path)).into_response(),
                Ok(revealed) => {
                    outcome.revealed = revealed.map(|revealed| (spec.label.to_owned(), revealed));
                    return respond(&visitor, status, kind, &outcome).await;
                }
                Err(error) => Some(error),
            },
        };
        (status, outcome.error) = form.prepare_redisplay(&visitor, error).await;
        outcome.form = Some((spec, form));
        return respond(&visitor, status, kind, &outcome).await;
    }
    match row_action(&visitor, kind, &form_data).await {
        Ok(None) => return Redirect::to(&visitor.page_url(kind.path)).into_response(),
        Ok(revealed) => outcome.revealed = revealed,
        Err(error) => {
            status = error.status;
            outcome.error = Some(error.to_string());
        }
    }
    respond(&visitor, status, kind, &outcome).await
}

async fn respond(
    visitor: &Visitor,
    status: StatusCode,
    kind: &'static ResourceType,
    outcome: &Outcome<'_>,
) -> Response {
    match render(visitor, kind, outcome).await {
        Ok(page) => page_response(visitor, status, page).await,
        Err(error) => error_response(visitor, &error).await,
    }
}

/// Sends the request and returns the response field that `reveals` names.
async fn send_request(
    visitor: &Visitor,
    request: ApiRequest,
    reveals: Option<&str>,
) -> Result<Option<String>, ApiError> {
    let (method, path, body) = request;
    let response = visitor.api.send(method, &path, &body).await?;
    Ok(reveals.map(|field| match &response[field] {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }))
}

/// Runs a row action. Returns the resource's name and the revealed value, if the action reveals one.
async fn row_action(
    visitor: &Visitor,
    kind: &ResourceType,
    form_data: &FormData,
) -> Result<Option<(String, String)>, ApiError> {
    let row_action = kind
        .actions
        .iter()
        .find(|row_action| row_action.label == form_data.get("action"));
    let row_action = row_action.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, "Unknown action."))?;
    let key_fields: Vec<(String, String)> = serde_urlencoded::from_str(form_data.get("of")).unwrap_or_default();
    let key_fields = key_fields.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let key_fields: Vec<(&str, &str)> = key_fields.filter(|(key, _)| kind.keys.contains(key)).collect();
    // The resource is loaded again, because the request path may depend on its current fields.
    let found = visitor.api.get(kind.path, &[kind.query, &key_fields].concat()).await?;
    let item = items(&found).first().filter(|_| key_fields.len() == kind.keys.len());
    let item = item.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "The resource no longer exists."))?;
    let revealed = send_request(visitor, row_action.request(item), row_action.reveals).await?;
    if revealed.as_deref() == Some("") {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "You do not have permission to view this value.",
        ));
    }
    Ok(revealed.map(|revealed| (text(item, kind.keys[0]).to_owned(), revealed)))
}

/// Renders a past or future timestamp as a relative time.
pub(super) fn render_relative_time(value: &Value) -> Markup {
    let now = clock::now();
    html! {
        @if let Some(timestamp) = parse_time(value) {
            span.nowrap title={(timestamp.strftime("%Y-%m-%d %H:%M:%S")) " UTC"} {
                @if timestamp > now { "in " (format_duration(now, timestamp)) } @else { (ago(timestamp, now)) }
            }
        }
    }
}

/// Returns the API path of a resource.
fn resource_path(collection: &str, item: &Value, key: &str) -> String {
    format!("/{collection}/{}", encode(text(item, key)))
}
