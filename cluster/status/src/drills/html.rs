//! Renders a drill report as one HTML page that needs no script and no other file.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::{DrillReport, Objective, StepReport};

const STYLE: &str = include_str!("report.css");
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
                    h1 { (title) ": " (verdict(self.passed)) }
                    p.dim {
                        "Cluster " (self.cluster_id) ". Started on "
                        (self.started_at.strftime("%d %b %Y at %H:%M:%S UTC"))
                        " by " (self.started_by) ". It took " (format!("{:.0} s.", self.duration_seconds))
                    }
                    @if let Some(error) = &self.error { p.failed { "The drill stopped early: " (error) } }
                    h2 { "Objectives" }
                    (objectives(&self.objectives))
                    p.dim { "The values are measured at a client that writes through every node." }
                    h2 { "Steps" }
                    (steps(&self.steps))
                    h2 { "Write latency" }
                    p.dim {
                        "The line is the slowest acknowledged write of each interval, on a logarithmic scale. "
                        "Red areas have no acknowledged write."
                    }
                    (self.latency_chart())
                    h2 { "Timeline" }
                    p.dim { "Each bar shows a phase, in seconds since the step's fault." }
                    @for (number, step) in (1..).zip(&self.steps) {
                        h3 { (number) ". " (step.step) }
                        (timeline(step, longest))
                    }
                } }
            }
        };
        page.into_string()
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
        for sample in &self.latency {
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
                    other => (label(other)),
                } }
                td { (verdict(objective.passed)) }
                td.number { (value(objective.limit)) }
                td.number { (value(objective.measured)) }
            }
        } }
    } } }
}

fn steps(steps: &[StepReport]) -> Markup {
    html! { div.scroll { table {
        thead { tr {
            @for title in ["Step", "Node", "Result", "Primary"] { th { (title) } }
            @for title in ["Write pause", "Time to healthy", "Acknowledged", "Failed", "Lost"] { th.number { (title) } }
        } }
        tbody { @for (number, step) in (1..).zip(steps) { tr {
            td { (number) ". " (step.step) }
            td { (step.node) }
            td { (verdict(step.passed)) }
            td { (step.primary_before) @if step.primary_after != step.primary_before { " → " (step.primary_after) } }
            td.number { (seconds(step.pause_seconds)) }
            td.number { (seconds(step.healing_seconds)) }
            @for count in [step.acknowledged, step.failed, step.lost] { td.number { (count) } }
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
