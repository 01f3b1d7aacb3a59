//! Renders a drill report as one HTML page that needs no script and no other file.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::{DrillOutcome, DrillReport, Objective, StepReport};

const STYLE: &str = include_str!("report.css");
const UNKNOWN: &str = "Unknown";
const WIDTH: f64 = 900.0;
/// The space for the labels to the left of a chart.
const MARGIN: f64 = 110.0;
const ROW_HEIGHT: f64 = 24.0;
const PLOT_HEIGHT: f64 = 180.0;
/// The space above the latency plot, for the step numbers.
const PLOT_TOP: f64 = 24.0;

impl DrillReport {
    /// Returns the report as a self-contained HTML page.
    pub fn to_html(&self) -> String {
        let title = format!("Failover drill {}", self.id);
        let longest = self
            .steps
            .iter()
            .flat_map(|step| &step.phases)
            .map(|phase| phase.end_seconds)
            .fold(1.0, f64::max);
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (title) }
                    style { (PreEscaped(STYLE)) }
                }
                body { main {
                    h1 { (title) ": " (outcome(self.outcome)) }
                    @if let Some(error) = &self.error { p.failed { "The drill stopped early: " (error) } }
                    (self.facts())
                    h2 { "Objectives" }
                    (objectives(&self.objectives))
                    h2 { "Faults" }
                    (self.faults())
                    @if !self.steps.is_empty() {
                        h2 { "Writes" }
                        (steps(&self.steps))
                        p.dim {
                            "Writes may fail at the affected node and during the failover: the client gets an error or "
                            "a timeout, and can retry. Any other failure fails the drill. So does a lost write, which "
                            "was acknowledged and is missing afterwards."
                        }
                    }
                    @if let Some(restore) = &self.restore { h2 { "Restore" } p { (restore.describe()) } }
                    @if !self.latency.is_empty() {
                        h2 { "Write latency" }
                        p.dim {
                            "The line is the slowest acknowledged write of each interval, on a logarithmic scale. "
                            "Red areas have no acknowledged write. The drill does not write between steps."
                        }
                        (self.latency_chart())
                        h2 { "Timeline" }
                        p.dim { "Each bar shows a phase, in seconds since the step's fault." }
                        @for (number, step) in (1..).zip(&self.steps).filter(|(_, step)| !step.phases.is_empty()) {
                            h3 { (number) ". " (step.step) }
                            (timeline(step, longest))
                        }
                    }
                } }
            }
        };
        page.into_string()
    }

    fn facts(&self) -> Markup {
        html! { dl {
            dt { "Started" }
            dd {
                (self.started_at.strftime("%-d %b %Y, %H:%M:%S UTC"))
                (format!(" ({:.0} s recorded)", self.duration_seconds))
            }
            dt { "Started by" }
            dd {
                @if let Some(operator) = &self.operator { (operator) ", with " }
                (self.started_by)
                @if let Some(version) = &self.version { " (version " (version) ")" }
            }
            dt { "Reason" } dd { (self.reason.as_deref().unwrap_or("Not given")) }
            dt { "Cluster" } dd { (self.cluster_id) }
            @if !self.nodes.is_empty() {
                dt { "Nodes" }
                dd { @for node in &self.nodes { div {
                    (node.name) " at " (node.address)
                    @if let Some(version) = &node.version { ", Conclave " (version) }
                    @if let Some(version) = node.postgres_version { ", PostgreSQL " (version) }
                } } }
            }
            @if !self.steps.is_empty() {
                dt { "Measurement" }
                dd {
                    @if self.uses_rest { "Authenticated REST writes" } @else { "Writes to the internal port" }
                    " through " (self.via.as_deref().unwrap_or("every node's own address"))
                }
            }
            @if let Some(node) = &self.signed_by {
                dt { "Signature" }
                dd { (node) " has signed the data at " code { "/v1/cluster/drills/" (self.id) "/signed" } }
            }
        } }
    }

    fn faults(&self) -> Markup {
        html! { ol {
            @for step in &self.steps { li {
                code { (step.step) } " " (step.description)
                @for finding in step.findings() { div.dim { (finding) } }
                @if let Some((writes, pause)) = step.user_writes.as_ref().zip(step.node_pause_seconds) { div.dim {
                    "Through the users' address, " (writes.failed) " of " (writes.acknowledged + writes.failed)
                    " writes failed. At the nodes' own addresses, writes paused for " (seconds(pause)) "."
                } }
                @if let Some(operations) = step.operations { div.dim {
                    (operations.total) " operations ran, " (operations.hit) " of them on " (step.node)
                    " when the fault began. "
                    "Repeated operations: " (operations.repeated) ". Lost files: " (operations.lost_files) "."
                } }
            } }
            @for step in self.plan.iter().skip(self.steps.len()) { li.dim { code { (step) } " Not run." } }
        } }
    }

    fn latency_chart(&self) -> Markup {
        let duration = self.duration_seconds.max(1.0);
        let x = |seconds: f64| round(MARGIN + seconds / duration * (WIDTH - MARGIN));
        // The scale spans four decades, from 1 ms to 10 s.
        let y = |ms: u32| round(PLOT_TOP + PLOT_HEIGHT * (1.0 - f64::from(ms.clamp(1, 10_000)).log10() / 4.0));
        let interval = self
            .latency
            .get(1)
            .zip(self.latency.first())
            .map_or(0.0, |(next, first)| next.at_seconds - first.at_seconds);
        let mut path = String::new();
        let mut command = 'M';
        let mut previous_seconds = 0.0;
        for sample in &self.latency {
            // The drill does not write between two steps.
            if sample.at_seconds - previous_seconds > 1.5 * interval {
                command = 'M';
            }
            previous_seconds = sample.at_seconds;
            if let Some(ms) = sample.max_ms {
                path += &format!("{command}{},{}", x(sample.at_seconds), y(ms));
            }
            command = if sample.max_ms.is_some() { 'L' } else { 'M' };
        }
        let bottom = PLOT_TOP + PLOT_HEIGHT;
        html! {
            svg viewBox={ "0 0 " (WIDTH) " " (bottom + ROW_HEIGHT) }
                role="img" aria-label="Write latency during the drill" {
                @for (ms, label) in [(1, "1 ms"), (10, "10 ms"), (100, "100 ms"), (1000, "1 s"), (10_000, "10 s")] {
                    line.grid x1=(MARGIN) x2=(WIDTH) y1=(y(ms)) y2=(y(ms)) {}
                    text x=(MARGIN - 8.0) y=(y(ms) + 4.0) text-anchor="end" { (label) }
                }
                @for gap in self.latency.iter().filter(|sample| sample.max_ms.is_none()) {
                    rect.gap x=(x(gap.at_seconds)) y=(PLOT_TOP)
                        width=(round(x(interval) - MARGIN)) height=(PLOT_HEIGHT) {}
                }
                @for (number, step) in (1..).zip(&self.steps) {
                    line.step x1=(x(step.start_seconds)) x2=(x(step.start_seconds)) y1=(PLOT_TOP - 18.0) y2=(bottom) {}
                    text x=(x(step.start_seconds) + 4.0) y=(PLOT_TOP - 12.0) { (number) }
                }
                text x=(MARGIN - 8.0) y=(PLOT_TOP - 12.0) text-anchor="end" { "Step" }
                path.latency d=(path) {}
                text x=(MARGIN) y=(bottom + 18.0) { "0 s" }
                text x=(WIDTH) y=(bottom + 18.0) text-anchor="end" { (format!("{duration:.0} s")) }
            }
        }
    }
}

fn round(coordinate: f64) -> f64 {
    (coordinate * 10.0).round() / 10.0
}

fn verdict(has_passed: bool) -> Markup {
    html! { @if has_passed { span.passed { "Passed" } } @else { span.failed { "Failed" } } }
}

fn outcome(outcome: DrillOutcome) -> Markup {
    let class = match outcome {
        DrillOutcome::Passed => "passed",
        DrillOutcome::Running => "dim",
        DrillOutcome::Failed | DrillOutcome::Interrupted => "failed",
    };
    html! { span class=(class) { (outcome.label()) } }
}

fn measurement(value: Option<impl maud::Render>) -> Markup {
    html! { td.number { @if let Some(value) = value { (value) } @else { span.dim { (UNKNOWN) } } } }
}

fn seconds(value: f64) -> String {
    format!("{value:.2} s")
}

/// Turns a name such as `first_write` into `First write`.
fn label(name: &str) -> String {
    let mut label = name.replace('_', " ");
    if let Some(first) = label.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    label
}

fn objectives(objectives: &[Objective]) -> Markup {
    html! { div.scroll { table {
        thead { tr { th { "Objective" } th { "Result" } th.number { "Limit" } th.number { "Measured" } } }
        tbody { @for objective in objectives {
            @let is_duration = objective.name.ends_with("_seconds");
            @let value = |value: f64| if is_duration { seconds(value) } else { value.to_string() };
            tr {
                td { @match objective.name.as_str() {
                    "pause_seconds" => "Maximum write pause",
                    "healing_seconds" => "Maximum time to healthy",
                    "faults_without_operation" => "Faults that hit no running operation",
                    other => (label(other)),
                } }
                td { @if objective.measured.is_some() { (verdict(objective.passed)) } @else { "Not measured" } }
                td.number { (value(objective.limit)) }
                (measurement(objective.measured.map(value)))
            }
        } }
    } } }
}

fn steps(steps: &[StepReport]) -> Markup {
    html! { div.scroll { table {
        thead { tr {
            @for title in ["Step", "Node", "Result", "Primary"] { th { (title) } }
            @for title in ["Longest pause", "All pauses", "Time to healthy", "Acknowledged", "Failed", "Lost"] {
                th.number { (title) }
            }
        } }
        tbody { @for (number, step) in (1..).zip(steps) { tr {
            td { (number) }
            td { (step.node) }
            td { @if step.pause_seconds.is_some() { (verdict(step.passed)) } @else { "Unfinished" } }
            @let has_moved = !step.primary_after.is_empty() && step.primary_after != step.primary_before;
            td { (step.primary_before) @if has_moved { " → " (step.primary_after) } }
            @for time in [step.pause_seconds, step.total_pause_seconds, step.healing_seconds] {
                (measurement(time.map(seconds)))
            }
            @for count in [step.acknowledged, step.failed, step.lost] { (measurement(count)) }
        } } }
    } } }
}

fn timeline(step: &StepReport, longest: f64) -> Markup {
    // The space on the right is for the times.
    let x = |seconds: f64| round(MARGIN + seconds / longest * (WIDTH - 2.5 * MARGIN));
    let height = ROW_HEIGHT * step.phases.len() as f64;
    html! { svg viewBox={ "0 0 " (WIDTH) " " (height) } role="img" aria-label={ "Phases of " (step.step) } {
        @for (row, phase) in (0..).zip(&step.phases) {
            @let top = ROW_HEIGHT * f64::from(row);
            @let start = x(phase.start_seconds);
            @let end = x(phase.end_seconds);
            text x=(MARGIN - 8.0) y=(top + 16.0) text-anchor="end" { (label(&phase.name)) }
            rect.phase.recovery[phase.name == "recovery"] x=(start) y=(top + 5.0)
                width=(round(end - start).max(2.0)) height="14" rx="2" {}
            text x=(end + 8.0) y=(top + 16.0) { (format!("{:.2} to {:.2} s", phase.start_seconds, phase.end_seconds)) }
        }
    } }
}
