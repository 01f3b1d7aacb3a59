//! Generic pages that list, create, change and delete resources such as plugins, secrets and users. Tables in the
//! submodules describe each resource type.

mod access;
mod admin;
mod form_field;
mod role_matrix;
mod tenant_resources;
mod webhooks;

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_auth::Permission;
use conclave_model::stored::DataTypes;
use conclave_model::{Ownership, Time};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::form_field::FormField;
use super::actions::{confirm_button, response_or_error};
use super::commands::render_commands;
use super::inputs::Form;
use super::lists::ListPage;
use crate::api::{ApiError, ApiRequest, atomically, encode, query_string};
use crate::components::{alert, copy_button};
use crate::form_data::FormData;
use crate::formatting::render_time;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::permissions::Permissions;
use crate::visitor::Visitor;

/// A page in the Resources or Access menu.
pub(crate) struct MenuEntry {
    /// The path of the page, and of its list in the REST API.
    pub(crate) path: &'static str,
    pub(crate) title: &'static str,
    pub(crate) tab: Tab,
    /// Permission that is required to see the list.
    permission: Permission,
}

const fn entry(path: &'static str, title: &'static str, tab: Tab, permission: Permission) -> MenuEntry {
    MenuEntry {
        path,
        title,
        tab,
        permission,
    }
}

static AUDIT_LOG: MenuEntry = entry("/audit", "Audit log", Tab::Access, Permission::AuditLogView);

struct ResourceType<T: 'static> {
    entry: MenuEntry,
    /// Singular noun. The plural is formed by adding `s`.
    singular: &'static str,
    /// The list filters that select exactly this resource. The first value is its name.
    keys: fn(&T) -> Vec<(&'static str, String)>,
    /// Additional query parameters for the list request.
    query: &'static [(&'static str, &'static str)],
    columns: &'static [(&'static str, Cell<T>)],
    forms: &'static [ResourceForm],
    actions: &'static [RowAction<T>],
    /// Description that the empty state shows.
    description: &'static str,
    /// Renders a summary of the listed resources above their table.
    summary: Option<Summary<T>>,
}

type Summary<T> = fn(&[T], &Visitor, &Permissions) -> Markup;

type Cell<T> = fn(&T, &Visitor) -> Markup;

/// A form that submits API requests, in order.
struct ResourceForm {
    label: &'static str,
    permission: Permission,
    fields: fn() -> Vec<FormField>,
    requests: fn(&Value) -> Vec<ApiRequest>,
    /// Whether each row links to the form, with the row's keys filled in. Otherwise, the page's header does.
    is_for_row: bool,
    /// The response field that is shown once after submission.
    reveals: Option<&'static str>,
}

const fn form(
    label: &'static str,
    permission: Permission,
    fields: fn() -> Vec<FormField>,
    requests: fn(&Value) -> Vec<ApiRequest>,
) -> ResourceForm {
    ResourceForm {
        label,
        permission,
        fields,
        requests,
        is_for_row: false,
        reveals: None,
    }
}

impl ResourceForm {
    const fn for_row(mut self) -> Self {
        self.is_for_row = true;
        self
    }

    fn examples(&self) -> Vec<ApiRequest> {
        let fields = (self.fields)();
        let placeholders = fields.iter().map(|field| (field.name, field.name.to_uppercase()));
        (self.requests)(&placeholders.collect())
    }
}

/// An action on a single resource.
struct RowAction<T> {
    label: &'static str,
    permission: Permission,
    /// Warning for the confirmation dialog. It is empty if the action needs no confirmation.
    warning: &'static str,
    is_offered: fn(&T) -> bool,
    /// Returns the resource's ownership if only its creator and administrators may act.
    reserved_for: fn(&T) -> Option<&Ownership>,
    /// Returns the user to whom the action is not offered.
    withheld_from: fn(&T) -> Option<&str>,
    request: fn(&T) -> ApiRequest,
    reveals: Option<&'static str>,
}

const fn action<T>(
    label: &'static str,
    permission: Permission,
    warning: &'static str,
    request: fn(&T) -> ApiRequest,
) -> RowAction<T> {
    RowAction {
        label,
        permission,
        warning,
        is_offered: |_| true,
        reserved_for: |_| None,
        withheld_from: |_| None,
        request,
        reveals: None,
    }
}

impl<T> RowAction<T> {
    fn is_offered_to(&self, permissions: &Permissions, item: &T) -> bool {
        let is_creator = |owner: &Ownership| owner.created_by.as_deref() == Some(&*permissions.username);
        let has_access =
            (self.reserved_for)(item).is_none_or(is_creator) || permissions.allows(Permission::Administrators);
        let is_withheld = (self.withheld_from)(item) == Some(permissions.username.as_str());
        let can_upload_code = Permission::UPLOADS_CODE.into_iter().any(|to| permissions.allows(to));
        let may_reveal = self.reveals.is_none() || can_upload_code;
        has_access && may_reveal && !is_withheld && (self.is_offered)(item)
    }

    const fn withheld_from(mut self, user: fn(&T) -> Option<&str>) -> Self {
        self.withheld_from = user;
        self
    }

    const fn offered_if(mut self, is_offered: fn(&T) -> bool) -> Self {
        self.is_offered = is_offered;
        self
    }
}

/// Returns the permission to upload to the list at `path`, or `None` if that list has no uploads.
fn upload_permission(path: &str) -> Option<Permission> {
    match path {
        "/plugins" => Some(Permission::PluginUpload),
        "/snapshots" => Some(Permission::SnapshotUpload),
        _ => None,
    }
}

fn delete(collection: &str, id: &str) -> ApiRequest {
    (Method::DELETE, crate::api::resource_path(collection, id), json!({}))
}

/// A [`ResourceType`] of any item type.
trait ResourcePage: Sync {
    fn entry(&self) -> &MenuEntry;
    fn show<'a>(&'a self, visitor: &'a Visitor, outcome: &'a Outcome) -> BoxFuture<'a, Result<Page, ApiError>>;
    /// Runs a row action. Returns the resource's name and the revealed value, if the action reveals one.
    fn act<'a>(&'a self, visitor: &'a Visitor, fields: &'a FormData) -> BoxFuture<'a, Result<Revealed, ApiError>>;
    fn forms(&self) -> &'static [ResourceForm];
}

/// A name and a value that is shown once.
type Revealed = Option<(String, String)>;

/// The result of a form submission.
#[derive(Default)]
struct Outcome {
    /// The form to show, including any validation errors.
    form: Option<(&'static ResourceForm, Form)>,
    error: Option<String>,
    revealed: Revealed,
}

fn resource_pages() -> impl Iterator<Item = &'static dyn ResourcePage> {
    [tenant_resources::PAGES, webhooks::PAGES, admin::PAGES, access::PAGES]
        .into_iter()
        .flatten()
        .copied()
}

/// Returns the pages that a user may see, in menu order.
pub(crate) fn menu_entries(permissions: &Permissions) -> impl Iterator<Item = &'static MenuEntry> {
    resource_pages()
        .map(ResourcePage::entry)
        .chain([&AUDIT_LOG])
        .filter(|entry| permissions.allows(entry.permission))
}

fn resource_page(visitor: &Visitor) -> Result<&'static dyn ResourcePage, ApiError> {
    let found = resource_pages().find(|page| page.entry().path.trim_start_matches('/') == visitor.id);
    found.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "This page does not exist."))
}

fn find_form(kind: &dyn ResourcePage, label: &str) -> Option<(&'static ResourceForm, Form)> {
    let spec = kind.forms().iter().find(|spec| spec.label == label)?;
    let fields = (spec.fields)().into_iter();
    let declared = fields.map(|field| (field.name.to_owned(), field.declaration));
    Some((spec, Form::for_inputs(declared, &DataTypes::new())))
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let kind = resource_page(&visitor)?;
    let mut outcome = Outcome {
        form: find_form(kind, visitor.param("new")),
        ..Outcome::default()
    };
    if let Some((_, form)) = &mut outcome.form {
        form.prefill(&visitor.query);
        form.load_suggestions(&visitor).await?;
    }
    kind.show(&visitor, &outcome).await
}

/// Handles a submitted form or a row action.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    response_or_error(&visitor, handle_submission(&visitor, &fields).await).await
}

async fn handle_submission(visitor: &Visitor, fields: &FormData) -> Result<Response, ApiError> {
    let kind = resource_page(visitor)?;
    let mut outcome = Outcome::default();
    let mut status = StatusCode::OK;
    let mut form = find_form(kind, fields.get("new"));
    let result = match form.as_mut().map(|(spec, form)| (*spec, form.parse(fields))) {
        Some((_, None)) => Err(None),
        Some((spec, Some(values))) => send(visitor, spec.label, (spec.requests)(&values), spec.reveals)
            .await
            .map_err(Some),
        None => kind.act(visitor, fields).await.map_err(Some),
    };
    match (result, form) {
        (Ok(None), _) => return Ok(Redirect::to(&visitor.page_url(kind.entry().path)).into_response()),
        (Ok(revealed), _) => outcome.revealed = revealed,
        (Err(error), Some((spec, mut form))) => {
            (status, outcome.error) = form.prepare_redisplay(visitor, error).await;
            outcome.form = Some((spec, form));
        }
        (Err(error), None) => {
            (status, outcome.error) = error.map_or((status, None), |error| (error.status, Some(error.to_string())))
        }
    }
    Ok(page_response(visitor, status, kind.show(visitor, &outcome).await?).await)
}

/// Sends requests in one transaction. Returns `name` with the field of the last response that `reveals` names.
async fn send(
    visitor: &Visitor,
    name: &str,
    requests: Vec<ApiRequest>,
    reveals: Option<&str>,
) -> Result<Revealed, ApiError> {
    let send_all = async {
        let mut response = Value::Null;
        for request in requests {
            response = visitor.api.send(request).await?;
        }
        Ok(response)
    };
    let response = atomically(send_all).await?;
    match reveals.map(|field| &response[field]) {
        None => Ok(None),
        Some(Value::String(text)) if text.is_empty() => Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "The value is empty, or you do not have permission to view it.",
        )),
        Some(value) => Ok(Some((
            name.to_owned(),
            value.as_str().map_or_else(|| value.to_string(), str::to_owned),
        ))),
    }
}

impl<T: DeserializeOwned + Send + Sync> ResourcePage for ResourceType<T> {
    fn entry(&self) -> &MenuEntry {
        &self.entry
    }

    fn forms(&self) -> &'static [ResourceForm] {
        self.forms
    }

    fn show<'a>(&'a self, visitor: &'a Visitor, outcome: &'a Outcome) -> BoxFuture<'a, Result<Page, ApiError>> {
        async move {
            let query = [self.query, &[("deployment_id", visitor.param("deployment_id"))]].concat();
            let (list, permissions) =
                tokio::join!(ListPage::load(visitor, self.entry.path, &query), visitor.permissions());
            Ok(Page::new(
                self.entry.title,
                self.entry.tab,
                self.render(visitor, &list?, permissions?, outcome),
            ))
        }
        .boxed()
    }

    fn act<'a>(&'a self, visitor: &'a Visitor, fields: &'a FormData) -> BoxFuture<'a, Result<Revealed, ApiError>> {
        async move {
            let action = self.actions.iter().find(|action| action.label == fields.get("action"));
            let action = action.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, "Unknown action."))?;
            let keys: Vec<(String, String)> = serde_urlencoded::from_str(fields.get("of")).unwrap_or_default();
            let keys: Vec<_> = keys.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
            // The resource is loaded again, because the request may depend on its current fields.
            let found = visitor
                .api
                .list::<T>(self.entry.path, &[self.query, &keys].concat())
                .await?
                .items;
            let item = found.iter().find(|item| self.key_query(item) == fields.get("of"));
            let item = item.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "The resource no longer exists."))?;
            send(
                visitor,
                &(self.keys)(item)[0].1,
                vec![(action.request)(item)],
                action.reveals,
            )
            .await
        }
        .boxed()
    }
}

impl<T: DeserializeOwned> ResourceType<T> {
    fn key_query(&self, item: &T) -> String {
        query_string(&Vec::from_iter(
            (self.keys)(item).iter().map(|(key, value)| (*key, value.as_str())),
        ))
    }

    fn render(&self, visitor: &Visitor, list: &ListPage<T>, permissions: &Permissions, outcome: &Outcome) -> Markup {
        let MenuEntry { path, title, .. } = self.entry;
        let form = outcome
            .form
            .as_ref()
            .filter(|(spec, _)| permissions.allows(spec.permission));
        let forms = |is_for_row| {
            self.forms
                .iter()
                .filter(move |spec| spec.is_for_row == is_for_row && permissions.allows(spec.permission))
        };
        let form_url = |spec: &ResourceForm| format!("{}?new={}", visitor.page_url(path), encode(spec.label));
        let actions = || {
            self.actions
                .iter()
                .filter(|action| permissions.allows(action.permission))
        };
        let offered_for = |item| actions().filter(move |action| action.is_offered_to(permissions, item));
        let may_act = actions().count() + forms(true).count() > 0;
        let unconfirmed = actions().filter(|action| action.warning.is_empty());
        let examples: Vec<_> = unconfirmed
            .filter_map(|action| list.items.first().map(action.request))
            .collect();
        html! {
            div.head {
                div { h1 { (title) } p.dim { (list.describe_total(self.singular)) } }
                div.row {
                    @for spec in forms(false) { a.button href=(form_url(spec)) { (spec.label) } }
                    @if upload_permission(path).is_some_and(|permission| permissions.allows(permission)) {
                        a.button href={(visitor.page_url("/upload")) (path)} { "Upload " (self.singular) }
                    }
                }
            }
            (alert(outcome.error.as_deref()))
            @if let Some((name, value)) = &outcome.revealed {
                section.area.told role="status" {
                    h2 { (name) }
                    div.cmd { code.revealed { (value) } (copy_button()) }
                    p.dim.small { "This value will be hidden after 30 seconds." }
                }
            }
            div.split[form.is_some()] {
                div {
                    (list.search(visitor, "Search by name"))
                    @if list.items.is_empty() {
                        (list.empty_state(visitor, &html! {
                            h2 { "No " (self.singular) "s yet" }
                            p.dim { (self.description) }
                        }))
                    } @else {
                        @if let Some(summary) = self.summary { (summary(&list.items, visitor, permissions)) }
                        div.scroll tabindex="0" role="region" aria-label=(title) { table {
                            thead {
                                tr {
                                    @for (name, _) in self.columns { th { (name) } }
                                    @if may_act { th { span.sr { "Actions" } } }
                                }
                            }
                            tbody { @for item in &list.items {
                                @let keys = self.key_query(item);
                                @let name = (self.keys)(item).swap_remove(0).1;
                                tr {
                                    @for (_, cell) in self.columns { td { (cell(item, visitor)) } }
                                    @if may_act { td { div.row.acts {
                                        @for spec in forms(true) {
                                            a.button.quiet href={(form_url(spec)) "&" (keys)} { (spec.label) }
                                        }
                                        @for action in offered_for(item) {
                                            @if action.warning.is_empty() {
                                                form method="post" {
                                                    input type="hidden" name="of" value=(keys);
                                                    button.quiet name="action" value=(action.label) { (action.label) }
                                                }
                                            } @else {
                                                (confirm_button(
                                                    visitor,
                                                    action.label,
                                                    &keys,
                                                    &name,
                                                    action.warning,
                                                    (action.request)(item),
                                                ))
                                            }
                                        }
                                    } } }
                                }
                            } }
                        } }
                        (list.pagination(visitor))
                        (render_commands(visitor, &examples))
                    }
                }
                @if let Some((spec, form)) = form {
                    aside.area aria-labelledby="new" {
                        div.title {
                            h2 #new { (spec.label) }
                            a.plain.dim href=(visitor.page_url(path)) aria-label="Close form" { "Close" }
                        }
                        form.form method="post" {
                            (form.html())
                            div.row { button.main name="new" value=(spec.label) { (spec.label) } }
                            (render_commands(visitor, &spec.examples()))
                        }
                    }
                }
            }
        }
    }
}

fn render_optional_time(at: Option<Time>) -> Markup {
    html! { @if let Some(at) = at { (render_time(at.0)) } }
}

fn render_optional(text: Option<&str>) -> Markup {
    html! { (text.unwrap_or_default()) }
}

fn render_creator(owner: &Ownership) -> Markup {
    html! { span.dim { (owner.created_by.as_deref().unwrap_or_default()) } }
}
