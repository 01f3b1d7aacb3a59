//! The metrics of the recorded outages and drills. They are the same on every node.

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::SettingError;
use conclave_runtime::clock;
use conclave_status::{Availability, ClusterStatus, DrillReport, Period};
use conclave_telemetry::metrics::Samples;

use super::status::unix_time;

pub(crate) fn sample_records(samples: &mut Samples, state: &ClusterState, status: &ClusterStatus) {
    let results = [
        sample_availability(samples, state, status),
        sample_drill(samples, state),
        sample_drill_kinds(samples, state, status),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "failed to read a record; its metrics are omitted");
    }
}

fn sample_availability(
    samples: &mut Samples,
    state: &ClusterState,
    status: &ClusterStatus,
) -> Result<(), SettingError> {
    let now = clock::now();
    let periods = [
        ("last_30_days", Some(Period::last_30_days(now))),
        ("this_month", Period::months_ago(0, now)),
        ("last_month", Period::months_ago(1, now)),
    ];
    for (name, period) in periods {
        let Some(period) = period else { continue };
        let report = Availability::compute(state, period, status.unavailable_since(), now)?;
        let kinds = [
            ("all", report.availability, report.outage_seconds),
            (
                "unplanned",
                report.availability_excluding_planned,
                report.unplanned_outage_seconds,
            ),
        ];
        for (kind, ratio, seconds) in kinds {
            let Some(ratio) = ratio else { continue };
            let labels = [("period", name), ("outages", kind)];
            let help = "Share of a `period` in which writes worked, counting `all` or only `unplanned` outages.";
            samples.gauge("conclave_availability_ratio", help, &labels, ratio);
            samples.gauge(
                "conclave_outage_seconds",
                "Time without writes in a `period`.",
                &labels,
                seconds,
            );
        }
        let labels = [("period", name)];
        samples.gauge(
            "conclave_failovers",
            "Number of failovers in a `period`.",
            &labels,
            report.failovers.count.into(),
        );
        let help = "Longest write pause of a failover in a `period`, or 0.";
        let longest = report.failovers.max_seconds.unwrap_or_default();
        samples.gauge("conclave_failover_max_pause_seconds", help, &labels, longest);
    }
    Ok(())
}

fn sample_drill_kinds(samples: &mut Samples, state: &ClusterState, status: &ClusterStatus) -> Result<(), SettingError> {
    for result in &status.last_drills {
        let labels = [("kind", result.kind.as_str())];
        let help = "1 if the last test of a `kind` of fault has passed.";
        samples.flag("conclave_drill_kind_passed", help, &labels, result.passed);
        let help = "Unix time at which a drill last tried a `kind` of fault.";
        samples.gauge(
            "conclave_drill_kind_timestamp_seconds",
            help,
            &labels,
            unix_time(result.at),
        );
    }
    if let Some(oldest) = DrillReport::oldest_start(state)? {
        let help = "Unix time at which the oldest drill with a report started.";
        samples.gauge("conclave_drill_oldest_timestamp_seconds", help, &[], unix_time(oldest));
    }
    Ok(())
}

fn sample_drill(samples: &mut Samples, state: &ClusterState) -> Result<(), SettingError> {
    let now = clock::now();
    let Some((id, has_passed)) = DrillReport::latest_result(state, now) else {
        return Ok(());
    };
    samples.flag(
        "conclave_drill_passed",
        "1 if the last drill has passed.",
        &[],
        has_passed,
    );
    let Some(report) = DrillReport::find(state, id, now)? else {
        return Ok(());
    };
    let help = "Unix time at which the last drill started.";
    samples.gauge(
        "conclave_drill_timestamp_seconds",
        help,
        &[],
        unix_time(report.started_at),
    );
    let pauses = report.steps.iter().filter_map(|step| step.pause_seconds);
    if let Some(pause) = pauses.reduce(f64::max) {
        samples.gauge(
            "conclave_drill_pause_seconds",
            "Longest write pause of the last drill.",
            &[],
            pause,
        );
    }
    Ok(())
}
