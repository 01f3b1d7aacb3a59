//! Renders the page of a resource type: its table, with the actions that the API would accept.

use conclave_auth::Permission;
use maud::{Markup, html};
use serde::de::DeserializeOwned;

use super::{Extras, MenuEntry, ResourceType, RowAction};
use crate::api::{ApiError, encode};
use crate::components::{alert, copy_button};
use crate::layout::Page;
use crate::offer::Offer;
use crate::pages::actions::{Confirmation, result_message};
use crate::pages::commands::render_commands;
use crate::pages::lists::ListPage;
use crate::visitor::Visitor;

/// Returns the permission to upload to the list at `path`, or `None` if that list has no uploads.
fn upload_permission(path: &str) -> Option<Permission> {
    match path {
        "/plugins" => Some(Permission::PluginUpload),
        "/snapshots" => Some(Permission::SnapshotUpload),
        _ => None,
    }
}

impl<T: DeserializeOwned + Send + Sync> ResourceType<T> {
    fn relevant_actions<'a>(&'a self, item: &'a T) -> impl Iterator<Item = &'a RowAction<T>> {
        self.actions.iter().filter(move |action| (action.is_relevant)(item))
    }

    /// Returns the offers of each row: first those of its forms, and then those of its actions.
    async fn check_rows(&self, visitor: &Visitor, items: &[T]) -> Vec<Vec<Offer>> {
        let mut requests = Vec::new();
        let mut counts = Vec::new();
        for item in items {
            let before = requests.len();
            requests.extend(self.edits.iter().map(|edit| (edit.sample)(item)));
            requests.extend(self.relevant_actions(item).map(|action| (action.request)(item)));
            counts.push(requests.len() - before);
        }
        let mut offers = Offer::check_all(visitor, requests).await.into_iter();
        counts
            .into_iter()
            .map(|count| offers.by_ref().take(count).collect())
            .collect()
    }

    fn form_url(&self, visitor: &Visitor, label: &str) -> String {
        format!("{}?new={}", visitor.page_url(self.entry.path), encode(label))
    }

    fn render_actions(&self, visitor: &Visitor, item: &T, offers: &[Offer]) -> Markup {
        let keys = self.key_query(item);
        let name = self.name_of(item);
        let (for_edits, for_actions) = offers.split_at(self.edits.len());
        html! { div.row.acts {
            @for (edit, offer) in self.edits.iter().zip(for_edits) { (offer.render(edit.label, || html! {
                @let url = self.current_list_url(visitor, &[("new", edit.label), ("of", &keys)]);
                a.button.quiet href=(url) { (edit.label) }
            })) }
            @for (action, offer) in self.relevant_actions(item).zip(for_actions) {
                @let RowAction { label, done, warning, .. } = *action;
                @if warning.is_empty() { (offer.render(label, || html! { form method="post" {
                    input type="hidden" name="of" value=(keys);
                    button.quiet name="action" value=(label) data-result=(result_message(done, &name)) { (label) }
                } })) }
                @else {
                    (Confirmation { caption: label, target: &keys, name: &name, warning, done, offer }.render(visitor))
                }
            }
        } }
    }

    fn render_table(&self, visitor: &Visitor, items: &[T], offers: &[Vec<Offer>]) -> Markup {
        let has_actions = offers.iter().flatten().any(Offer::is_shown);
        let first_row = self.relevant_actions(&items[0]).zip(&offers[0][self.edits.len()..]);
        let unconfirmed = first_row.filter(|(action, offer)| action.warning.is_empty() && offer.is_available());
        let examples = Vec::from_iter(unconfirmed.map(|(_, offer)| offer.request.clone()));
        html! {
            div.scroll tabindex="0" role="region" aria-label=(self.entry.title) { table {
                thead { tr {
                    @for (name, _) in self.columns { th { (name) } }
                    @if has_actions { th { span.sr { "Actions" } } }
                } }
                tbody { @for (item, offers) in items.iter().zip(offers) { tr data-key=(self.key_query(item)) {
                    @for (_, cell) in self.columns { td { (cell(item, visitor)) } }
                    @if has_actions { td { (self.render_actions(visitor, item, offers)) } }
                } } }
            } }
            (render_commands(visitor, &examples))
        }
    }

    pub(super) async fn render(&self, visitor: &Visitor, extras: &Extras) -> Result<Page, ApiError> {
        let MenuEntry { path, title, tab, .. } = self.entry;
        let query = [self.query, &[("deployment_id", visitor.param("deployment_id"))]].concat();
        let (list, permissions) = tokio::join!(ListPage::<T>::load(visitor, path, &query), visitor.permissions());
        let (list, permissions) = (list?, permissions?);
        let offers = self.check_rows(visitor, &list.items).await;
        let main = html! {
            div.head {
                div { h1 { (title) } p.dim { (list.describe_total(self.singular)) } }
                div.row {
                    @for form in self.forms.iter().filter(|form| permissions.allows(form.permission)) {
                        a.button href=(self.form_url(visitor, form.label)) { (form.label) }
                    }
                    @if upload_permission(path).is_some_and(|permission| permissions.allows(permission)) {
                        a.button href={(visitor.page_url("/upload")) (path)} { "Upload " (self.singular) }
                    }
                }
            }
            (alert(extras.error.as_deref()))
            @if let Some((caption, value)) = &extras.revealed {
                section.area.told role="status" {
                    h2 { (caption) }
                    div.cmd { code.revealed { (value) } (copy_button()) }
                    p.dim.small { "This value will be hidden after 30 seconds." }
                }
            }
            div.resources {
                div {
                    (list.search(visitor, "Search"))
                    @if list.items.is_empty() {
                        (list.empty_state(visitor, &html! {
                            h2 { "No " (self.singular) "s yet" }
                            p.dim { (self.description) }
                        }))
                    } @else {
                        @if let Some(summary) = self.summary { (summary(&list.items, visitor, permissions)) }
                        (self.render_table(visitor, &list.items, &offers))
                        (list.pagination(visitor))
                    }
                }
                (extras.form)
            }
        };
        Ok(Page::new(title, tab, main))
    }
}
