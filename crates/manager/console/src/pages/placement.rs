//! The fields for a deployment's labels and site, which the forms that create and edit it share.

use conclave_model::{JsonObject, RequestedLabels};
use http::StatusCode;
use maud::{Markup, html};
use serde_json::json;

use crate::api::ApiError;

pub(super) fn labels_field(text: &str) -> Markup {
    html! { label.field {
        "Labels"
        textarea.mono name="labels" rows=(text.lines().count().clamp(2, 12)) { (text) }
        small { "One key=value on each line." }
    } }
}

pub(super) fn site_field(sites: &[String], selected: &str) -> Markup {
    html! { label.field {
        "Site"
        select name="site" {
            option value="" { "No site" }
            @for name in sites { option value=(name) selected[name == selected] { (name) } }
            // The list can be incomplete, and the site can have been deleted meanwhile.
            @if !selected.is_empty() && !sites.iter().any(|name| name == selected) {
                option value=(selected) selected { (selected) }
            }
        }
    } }
}

pub(super) fn label(key: &str, value: &str) -> JsonObject {
    JsonObject::from_iter([("key".to_owned(), json!(key)), ("value".to_owned(), json!(value))])
}

pub(super) fn parse_labels(text: &str) -> Result<RequestedLabels, ApiError> {
    let mut labels = Vec::new();
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        let Some((key, value)) = line.split_once('=') else {
            let message = format!("The label {line:?} must have the form key=value.");
            return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
        };
        labels.push(label(key.trim(), value.trim()));
    }
    Ok(labels)
}
