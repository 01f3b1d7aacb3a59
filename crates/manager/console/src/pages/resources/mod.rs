//! Generic pages that list, create, change and delete resources such as plugins, secrets and users. Tables in the
//! submodules describe each resource type.

mod access;
mod admin;
mod form_field;
mod list;
mod role_matrix;
mod schedules;
mod side_form;
mod tenant_resources;
mod webhooks;

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_auth::Permission;
use conclave_model::{Ownership, Time};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::side_form::{EditForm, NewForm, SideForm};
use super::actions::response_or_error;
use super::commands::is_derivation;
use crate::api::{ApiError, ApiRequest, atomically, query_string};
use crate::form_data::FormData;
use crate::formatting::render_time;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::permissions::Permissions;
use crate::visitor::{Visitor, tenant_url};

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
    forms: &'static [NewForm],
    edits: &'static [EditForm<T>],
    actions: &'static [RowAction<T>],
    /// Description that the empty state shows.
    description: &'static str,
    /// Renders a summary of the listed resources above their table.
    summary: Option<Summary<T>>,
}

type Summary<T> = fn(&[T], &Visitor, &Permissions) -> Markup;

type Cell<T> = fn(&T, &Visitor) -> Markup;

/// What the user sees after a request has succeeded.
#[derive(Clone, Copy)]
enum Sequel {
    List,
    /// A field of the response, once, below a caption that the resource's name completes.
    Value {
        field: &'static str,
        caption: &'static str,
    },
    /// The execution that the request has started.
    Execution,
}

/// An action on a single resource.
struct RowAction<T> {
    label: &'static str,
    /// The verb of the message that reports its success.
    done: &'static str,
    /// Warning for the confirmation dialog. It is empty if the action needs no confirmation.
    warning: &'static str,
    /// Whether the action would change anything. Only the API decides whether it is possible.
    is_relevant: fn(&T) -> bool,
    request: fn(&T) -> ApiRequest,
    sequel: Sequel,
}

const fn action<T>(
    label: &'static str,
    done: &'static str,
    warning: &'static str,
    request: fn(&T) -> ApiRequest,
) -> RowAction<T> {
    RowAction {
        label,
        done,
        warning,
        is_relevant: |_| true,
        request,
        sequel: Sequel::List,
    }
}

impl<T> RowAction<T> {
    const fn relevant_if(mut self, is_relevant: fn(&T) -> bool) -> Self {
        self.is_relevant = is_relevant;
        self
    }

    const fn followed_by(mut self, sequel: Sequel) -> Self {
        self.sequel = sequel;
        self
    }
}

fn delete(collection: &str, id: &str) -> ApiRequest {
    (Method::DELETE, crate::api::resource_path(collection, id), json!({}))
}

/// A [`ResourceType`] of any item type.
trait ResourcePage: Sync {
    fn entry(&self) -> &MenuEntry;
    fn show<'a>(&'a self, visitor: &'a Visitor) -> BoxFuture<'a, Result<Page, ApiError>>;
    fn submit<'a>(&'a self, visitor: &'a Visitor, fields: &'a FormData) -> BoxFuture<'a, Result<Response, ApiError>>;
}

/// What a page shows beside its list.
#[derive(Default)]
struct Extras {
    form: Markup,
    error: Option<String>,
    /// A caption and a value that is shown once.
    revealed: Option<(String, String)>,
}

fn resource_pages() -> impl Iterator<Item = &'static dyn ResourcePage> {
    [
        tenant_resources::PAGES,
        schedules::PAGES,
        webhooks::PAGES,
        admin::PAGES,
        access::PAGES,
    ]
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

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    resource_page(&visitor)?.show(&visitor).await
}

/// Handles a submitted form or a row action.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let response = async { resource_page(&visitor)?.submit(&visitor, &fields).await };
    response_or_error(&visitor, response.await).await
}

/// Sends requests in one transaction, and returns the last response.
async fn send_all(visitor: &Visitor, requests: Vec<ApiRequest>) -> Result<Value, ApiError> {
    let sending = async {
        let mut response = Value::Null;
        for request in requests {
            response = visitor.api.send(request).await?;
        }
        Ok(response)
    };
    atomically(sending).await
}

impl<T: DeserializeOwned + Send + Sync> ResourcePage for ResourceType<T> {
    fn entry(&self) -> &MenuEntry {
        &self.entry
    }

    fn show<'a>(&'a self, visitor: &'a Visitor) -> BoxFuture<'a, Result<Page, ApiError>> {
        async move {
            let mut extras = Extras::default();
            match SideForm::open(self, visitor, visitor.param("new"), visitor.param("of")).await {
                Ok(Some(mut form)) => {
                    form.prefill(visitor).await?;
                    extras.form = form.render(visitor, None, None);
                }
                Ok(None) => {}
                // The list stays current when another user deletes the row that is being edited.
                Err(error) if error.status == StatusCode::NOT_FOUND => extras.error = Some(error.message),
                Err(error) => return Err(error),
            }
            self.render(visitor, &extras).await
        }
        .boxed()
    }

    fn submit<'a>(&'a self, visitor: &'a Visitor, fields: &'a FormData) -> BoxFuture<'a, Result<Response, ApiError>> {
        async move {
            match SideForm::open(self, visitor, fields.get("new"), fields.get("of")).await? {
                Some(form) => self.submit_form(visitor, form, fields).await,
                None => self.submit_action(visitor, fields).await,
            }
        }
        .boxed()
    }
}

impl<T: DeserializeOwned + Send + Sync> ResourceType<T> {
    fn name_of(&self, item: &T) -> String {
        (self.keys)(item).swap_remove(0).1
    }

    fn key_query(&self, item: &T) -> String {
        query_string(&Vec::from_iter(
            (self.keys)(item).iter().map(|(key, value)| (*key, value.as_str())),
        ))
    }

    /// Returns the URL of the list at its current search and page, without an open form.
    fn current_list_url(&self, visitor: &Visitor, additions: &[(&str, &str)]) -> String {
        let current = visitor
            .query
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let kept = current.filter(|(name, _)| !matches!(*name, "new" | "of"));
        let query = query_string(&Vec::from_iter(kept.chain(additions.iter().copied())));
        let separator = if query.is_empty() { "" } else { "?" };
        format!("{}{separator}{query}", visitor.page_url(self.entry.path))
    }

    /// Loads the resource whose [`Self::key_query`] a form or a link has.
    async fn find(&self, visitor: &Visitor, key_query: &str) -> Result<T, ApiError> {
        let keys: Vec<(String, String)> = serde_urlencoded::from_str(key_query).unwrap_or_default();
        let keys: Vec<_> = keys.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        let found = visitor
            .api
            .list::<T>(self.entry.path, &[self.query, &keys].concat())
            .await?;
        let item = found.items.into_iter().find(|item| self.key_query(item) == key_query);
        item.ok_or_else(|| {
            ApiError::new(
                StatusCode::NOT_FOUND,
                format!("The {} no longer exists.", self.singular),
            )
        })
    }

    async fn submit_form(
        &self,
        visitor: &Visitor,
        mut form: SideForm<'_, T>,
        fields: &FormData,
    ) -> Result<Response, ApiError> {
        let changed = form.parse(fields);
        let mut error = None;
        if let Some(changed) = changed.as_ref().filter(|_| !is_derivation(fields)) {
            match form.save(visitor, changed).await {
                Ok(response) => {
                    let list = form.list_url(visitor);
                    return self.respond(visitor, form.sequel(), "", &response, &list).await;
                }
                Err(failure) => error = Some(failure),
            }
        }
        let (status, message) = form.fields.prepare_redisplay(visitor, error).await;
        let form = form.render(visitor, changed.as_ref(), message.as_deref());
        if is_derivation(fields) {
            // The script uses only the form, so the list and its checks are omitted.
            return Ok(page_response(
                visitor,
                StatusCode::OK,
                Page::new(self.entry.title, self.entry.tab, form),
            )
            .await);
        }
        let page = self
            .render(
                visitor,
                &Extras {
                    form,
                    ..Extras::default()
                },
            )
            .await?;
        Ok(page_response(visitor, status, page).await)
    }

    async fn submit_action(&self, visitor: &Visitor, fields: &FormData) -> Result<Response, ApiError> {
        let action = self.actions.iter().find(|action| action.label == fields.get("action"));
        let action = action.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, "Unknown action."))?;
        let result = async {
            let item = self.find(visitor, fields.get("of")).await?;
            let response = send_all(visitor, vec![(action.request)(&item)]).await?;
            self.respond(visitor, action.sequel, &self.name_of(&item), &response, &visitor.url)
                .await
        };
        match result.await {
            Ok(response) => Ok(response),
            Err(error) => {
                let page = self
                    .render(
                        visitor,
                        &Extras {
                            error: Some(error.to_string()),
                            ..Extras::default()
                        },
                    )
                    .await?;
                Ok(page_response(visitor, error.status, page).await)
            }
        }
    }

    /// Shows what follows a successful request. `list` is the URL of the list.
    async fn respond(
        &self,
        visitor: &Visitor,
        sequel: Sequel,
        name: &str,
        response: &Value,
        list: &str,
    ) -> Result<Response, ApiError> {
        let text = |field: &str| response[field].as_str().unwrap_or_default();
        let (field, caption) = match sequel {
            Sequel::List => return Ok(Redirect::to(list).into_response()),
            Sequel::Execution => {
                let url = tenant_url(text("tenant_name"), &format!("/executions/{}", text("id")));
                return Ok(Redirect::to(&url).into_response());
            }
            Sequel::Value { field, caption } => (field, caption),
        };
        let value = match &response[field] {
            Value::String(text) if text.is_empty() => {
                let message = "The value is empty, or you do not have permission to view it.";
                return Err(ApiError::new(StatusCode::FORBIDDEN, message));
            }
            Value::String(text) => text.clone(),
            other => format!("{other:#}"),
        };
        let extras = Extras {
            revealed: Some((format!("{caption}{name}"), value)),
            ..Extras::default()
        };
        Ok(page_response(visitor, StatusCode::OK, self.render(visitor, &extras).await?).await)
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
