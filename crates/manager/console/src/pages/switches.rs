//! Who was active, and how another node becomes it.

use maud::{Markup, html};
use serde_json::Value;

use super::overview::copy;
use super::things::when;
use crate::api::{items, text, total};
use crate::marks::Mark;
use crate::words::{count, sentence};

fn pause(switch: &Value) -> String {
    format!("{:.2} s", switch["pause_ms"].as_f64().unwrap_or_default() / 1000.0)
}

/// Of an answer of `/cluster/switches`, the latest first.
pub(super) fn history(switches: &Value) -> Markup {
    html! {
        section #history {
            div.title { h2 #active { "Who was active" } span.dim { (sentence(&count(total(switches), "change"))) } }
            @if items(switches).is_empty() { p.dim { "When another node takes over, it stands here with the time that writes waited." } } @else {
                div.scroll tabindex="0" role="region" aria-labelledby="active" { table {
                    thead { tr { th { "When" } th { "From, to" } th { "Why" } th.num { "Writes waited" } th.num { "Epoch" } } }
                    tbody { @for switch in items(switches) { tr {
                        td { (when(&switch["at"])) }
                        td.nowrap { (text(switch, "former")) " → " (text(switch, "node")) }
                        td { @if switch["is_planned"] == true { (Mark::Done.with("Planned")) } @else { (Mark::Ill.with("After a failure")) } }
                        td.num { @if switch["is_planned"] != true { span.dim { "once it was noticed, " } } (pause(switch)) }
                        td.num.dim { (switch["epoch"]) }
                    } } }
                } }
            }
        }
    }
}

/// A button that says what will happen. The script marks the step that is under way.
pub(super) fn make_active(node: &str, switches: &Value) -> Markup {
    let id = format!("active-{node}");
    html! {
        button type="button" popovertarget=(id) { "Make active" }
        form.sure id=(id) popover method="post" data-stay {
            h2 { "Make " (node) " active?" }
            p {
                "Writes wait for a moment"
                @if let Some(last) = items(switches).iter().find(|switch| switch["is_planned"] == true) { "; last time it was " (pause(last)) }
                ". Nothing is lost, and executions go on."
            }
            ol.steps { li { "Writes end, and " (node) " reads the last of them" } li { (node) " takes over, and the others follow" } }
            div.cmd { code { "conclave cluster set-active " (node) } (copy()) }
            div.row {
                button.main name="node" value=(node) { "Make active" }
                button type="button" popovertarget=(id) popovertargetaction="hide" { "Leave it" }
            }
        }
    }
}
