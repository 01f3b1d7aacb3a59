//! Small pieces of markup that many pages share.

use conclave_model::{TerminalColor, terminal_spans};
use maud::{Markup, Render, html};
use serde_json::Value;

use crate::form_data::FormData;
use crate::status_icons::StatusIcon;
use crate::value_text::Syntax;

/// Renders the line below a page's title: an icon, the status in bold, and details.
pub(crate) fn status_line(icon: StatusIcon, status: impl Render, details: impl Render) -> Markup {
    html! { p.say { (icon.decorative()) span { strong { (status) } " " span.dim { (details) } } } }
}

/// Renders the error of a form. The element always exists, so that screen readers announce a new error.
pub(crate) fn alert(error: Option<impl Render>) -> Markup {
    html! {
        div.alert role="alert" {
            @if let Some(error) = error { p.say { (StatusIcon::Failed.decorative()) span { (error) } } }
        }
    }
}

pub(crate) fn checkbox(name: &str, caption: &str, is_checked: bool) -> Markup {
    html! { label.tick { input type="checkbox" name=(name) value="true" checked[is_checked]; (caption) } }
}

/// Returns a short text that identifies a longer one in an attribute.
pub(crate) fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..16].to_owned()
}

/// Renders a field that makes the user type `name` before the form can be submitted. The script empties it when the
/// `subject` of the confirmation changes.
pub(crate) fn confirmation_field(name: &str, subject: &str) -> Markup {
    html! {
        label.field {
            "Type " (name) " to confirm"
            input id={"confirm-" (digest(subject))} name="confirmation" required autocomplete="off"
                pattern=(name.escape_unicode());
        }
    }
}

/// Renders a `datetime-local` field. The script fills in the browser's offset from UTC.
pub(crate) fn time_field(name: &str, value: &str) -> Markup {
    html! { input type="datetime-local" name=(name) step="1" value=(value); input type="hidden" name="offset"; }
}

/// Renders a button that copies the text of the element before it.
pub(crate) fn copy_button() -> Markup {
    html! { button.quiet type="button" data-copy { "Copy" } }
}

/// Renders a value as a form shows it, so a string that looks like another type has quotes.
pub(crate) fn render_value(value: &Value) -> Markup {
    let text = Syntax::Untyped.print(value);
    html! { @if *value == text { span.lines { (text) } } @else { code { (value) } } }
}

/// Renders a JSON object as a sorted list of names and values, or `empty_text` if it has no entries.
pub(crate) fn render_pairs(object: &Value, empty_text: &str) -> Markup {
    let pairs: std::collections::BTreeMap<_, _> = object.as_object().into_iter().flatten().collect();
    html! {
        @if pairs.is_empty() { p.dim { (empty_text) } }
        @else { dl.pairs { @for (name, value) in pairs { dt { (name) } dd { (render_value(value)) } } } }
    }
}

/// Renders the output of a program in its colours.
pub(crate) fn render_terminal_text(output: &str) -> Markup {
    let class = |color| match color {
        TerminalColor::Default => None,
        TerminalColor::Red => Some("ill"),
        TerminalColor::Green => Some("run"),
        TerminalColor::Yellow => Some("retry"),
        TerminalColor::Blue | TerminalColor::Cyan => Some("come"),
        TerminalColor::Magenta => Some("go"),
    };
    html! { @for span in terminal_spans(output) {
        @match (span.is_bold, class(span.color)) {
            (true, class) => b class=[class] { (span.text) },
            (false, Some(class)) => span class=(class) { (span.text) },
            (false, None) => (span.text),
        }
    } }
}

/// Renders a message whose commands and names are in backticks.
pub(crate) fn render_with_code(message: &str) -> Markup {
    html! { @for (index, part) in message.split('`').enumerate() {
        @if index % 2 == 1 { code { (part) } } @else { (part) }
    } }
}

/// Renders what an action deletes, and the field in which the user confirms it by typing `name`. Without a loss, the
/// element is empty. It follows the other fields of its form.
pub(crate) fn loss_confirmation(loss: Option<&str>, name: &str) -> Markup {
    html! { div.form #loss data-derived aria-live="polite" { @if let Some(loss) = loss {
        (status_line(StatusIcon::Warning, format!("This deletes {loss}."), "Deleted data cannot be restored."))
        input type="hidden" name="loss" value=(loss);
        (confirmation_field(name, loss))
    } } }
}

/// Returns whether the user has seen this loss in [`loss_confirmation`], and has typed `name`.
pub(crate) fn is_confirmed(fields: &FormData, loss: &str, name: &str) -> bool {
    fields.get("loss") == loss && fields.get("confirmation") == name
}
