//! Small pieces of markup that many pages share.

use maud::{Markup, Render, html};
use serde_json::Value;

use crate::status_icons::StatusIcon;

/// Renders the line below a page's title: an icon, the status in bold, and details.
pub(crate) fn status_line(icon: StatusIcon, status: impl Render, details: impl Render) -> Markup {
    html! { p.say { (icon.decorative()) span { strong { (status) } " " span.dim { (details) } } } }
}

/// Renders the error of a form. The element always exists, so that a live update keeps the fields after it.
pub(crate) fn alert(error: Option<impl Render>) -> Markup {
    html! { div.alert role="alert" { @if let Some(error) = error { p.say { (StatusIcon::Failed.decorative()) span { (error) } } } } }
}

pub(crate) fn checkbox(name: &str, caption: &str, is_checked: bool) -> Markup {
    html! { label.tick { input type="checkbox" name=(name) value="true" checked[is_checked]; (caption) } }
}

/// Renders a field that makes the user type `name` before the form can be submitted.
pub(crate) fn confirmation_field(name: &str) -> Markup {
    html! { label.field { "Type " (name) " to confirm" input name="confirmation" required autocomplete="off" pattern=(name.escape_unicode()); } }
}

/// Renders a `datetime-local` field. The script fills in the browser's offset from UTC.
pub(crate) fn time_field(name: &str, value: &str) -> Markup {
    html! { input type="datetime-local" name=(name) step="1" value=(value); input type="hidden" name="offset"; }
}

/// Renders a button that copies the text of the element before it.
pub(crate) fn copy_button() -> Markup {
    html! { button.quiet type="button" data-copy { "Copy" } }
}

pub(crate) fn render_value(value: &Value) -> Markup {
    html! { @match value { Value::String(text) => (text), other => code { (other) } } }
}

/// Renders a JSON object as a sorted list of names and values, or `empty_text` if it has no entries.
pub(crate) fn render_pairs(object: &Value, empty_text: &str) -> Markup {
    let pairs: std::collections::BTreeMap<_, _> = object.as_object().into_iter().flatten().collect();
    html! {
        @if pairs.is_empty() { p.dim { (empty_text) } }
        @else { dl.pairs { @for (name, value) in pairs { dt { (name) } dd { (render_value(value)) } } } }
    }
}
