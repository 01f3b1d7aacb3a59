//! The failover history and the switchover dialog.

use maud::{Markup, html};
use serde_json::Value;

use super::overview::copy_button;
use super::resources::render_relative_time;
use crate::api::{items, text, total};
use crate::formatting::{capitalize, pluralize};
use crate::status_icons::StatusIcon;

fn format_write_pause(change: &Value) -> String {
    format!("{:.2} s", change["pause_ms"].as_f64().unwrap_or_default() / 1000.0)
}

/// Renders a `/cluster/switches` response, newest first.
pub(super) fn render_history(changes: &Value) -> Markup {
    html! {
        section #history {
            div.title { h2 #active { "Failover history" } span.dim { (capitalize(&pluralize(total(changes), "primary change"))) } }
            @if items(changes).is_empty() { p.dim { "No failovers yet." } } @else {
                div.scroll tabindex="0" role="region" aria-labelledby="active" { table {
                    thead { tr { th { "Time" } th { "Primary" } th { "Reason" } th.num { "Write pause" } th.num { "Epoch" } } }
                    tbody { @for change in items(changes) { tr {
                        td { (render_relative_time(&change["at"])) }
                        td.nowrap { (text(change, "former")) " → " (text(change, "node")) }
                        td { @if change["is_planned"] == true { (StatusIcon::Succeeded.with_label("Switchover")) } @else { (StatusIcon::Failed.with_label("Failover")) } }
                        td.num { @if change["is_planned"] != true { span.dim { "detection time + " } } (format_write_pause(change)) }
                        td.num.dim { (change["epoch"]) }
                    } } }
                } }
            }
        }
    }
}

/// Renders the switchover button and its confirmation dialog. The script highlights the current step.
pub(super) fn switchover_button(node: &str, changes: &Value) -> Markup {
    let id = format!("active-{node}");
    html! {
        button type="button" popovertarget=(id) { "Make active" }
        form.sure id=(id) popover method="post" data-stay {
            h2 { "Make " (node) " active?" }
            p {
                "Writes will pause briefly"
                @if let Some(last) = items(changes).iter().find(|change| change["is_planned"] == true) { " (last switchover: " (format_write_pause(last)) ")" }
                ". No data is lost, and running executions continue."
            }
            ol.steps { li { "Stop writes and wait for " (node) " to catch up" } li { "Promote " (node) " to primary and reconnect the standbys" } }
            div.cmd { code { "conclave cluster set-active " (node) } (copy_button()) }
            div.row {
                button.main name="node" value=(node) { "Make active" }
                button type="button" popovertarget=(id) popovertargetaction="hide" { "Cancel" }
            }
        }
    }
}
