//! The section of the cluster page that shows what uses each node's disk.

use std::collections::BTreeSet;

use conclave_status::details::{DiskDetails, SpaceCategory};
use conclave_status::{ClusterStatus, NodeReport};
use conclave_types::format_size;
use maud::{Markup, html};

/// Renders nothing until a node has measured its disk.
pub(super) fn render(status: &ClusterStatus) -> Markup {
    let mut disks: Vec<(&str, &DiskDetails)> = Vec::new();
    for node in &status.nodes {
        let disk = node.report.as_ref().and_then(NodeReport::disk);
        if let Some(disk) = disk.filter(|disk| !disk.uses.is_empty()) {
            disks.push((node.name.as_str(), disk));
        }
    }
    let uses = disks.iter().flat_map(|(_, disk)| &disk.uses);
    let uses = uses.filter(|usage| usage.used_bytes > 0);
    let categories: BTreeSet<SpaceCategory> = uses.map(|usage| usage.category).collect();
    html! {
        @if !disks.is_empty() {
            section #space aria-labelledby="space-title" {
                h2 #space-title { "Disk space" }
                table {
                    thead { tr { th { "Used by" } @for (name, _) in &disks { th.num { (name) } } } }
                    tbody {
                        @for category in categories { tr {
                            td { (category.label()) }
                            @for (_, disk) in &disks { td.num { (render_use(disk, category)) } }
                        } }
                        tr {
                            td { strong { "Free" } }
                            @for (_, disk) in &disks { td.num { strong { (format_size(disk.free_bytes)) } } }
                        }
                    }
                }
                p.dim.small {
                    "A node frees space automatically when its disk runs low. To free it now, run "
                    code { "conclave files space --free" } " on the node."
                }
            }
        }
    }
}

fn render_use(disk: &DiskDetails, category: SpaceCategory) -> Markup {
    let usage = disk.uses.iter().find(|usage| usage.category == category);
    let usage = usage.copied().unwrap_or_default();
    html! {
        (format_size(usage.used_bytes))
        @if usage.freeable_bytes > 0 { div.dim.small { (format_size(usage.freeable_bytes)) " can be freed" } }
    }
}
