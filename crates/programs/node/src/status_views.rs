//! Takes every cause code through every view of the status. All of them must show the one assessment.

use conclave_consul_api::Autopilot;
use conclave_model::Health as CloudifyHealth;
use conclave_services::cloudify_status;
use conclave_status::example::{assessed, record, report};
use conclave_status::{Assessment, Cause, CauseCode, ClusterStatus, Health, NodeStatus, Service, Severity};
use conclave_telemetry::metrics::{Samples, encode};
use serde_json::json;

const FOREIGN_TEXT: &str = "the-servers-own-error";

/// The health of Cloudify's `manager`, `db` and `broker`, and whether Consul's autopilot is healthy.
const EXPECTED: [(CauseCode, [&str; 3], bool); 8] = [
    (CauseCode::ArchiveFailing, ["Degraded", "OK", "OK"], true),
    (CauseCode::LdapUnavailable, ["Degraded", "OK", "OK"], true),
    (CauseCode::StandbyNotStreaming, ["OK", "Degraded", "OK"], true),
    (CauseCode::BrokerUnavailable, ["OK", "OK", "Degraded"], true),
    (CauseCode::LeaderUnreachable, ["Degraded", "OK", "OK"], false),
    (CauseCode::DiskHung, ["Degraded", "Degraded", "Degraded"], false),
    (CauseCode::NoPrimary, ["Fail", "Fail", "OK"], true),
    (CauseCode::VirtualIpUnreachable, ["Fail", "OK", "OK"], true),
];

/// Returns the status in which a component of node2 has this problem.
fn status_with(code: CauseCode) -> ClusterStatus {
    let add_problem = |status: &mut ClusterStatus, _: &mut Assessment| {
        let mut broken = report(2);
        let health = &mut broken.parts.store.as_mut().unwrap().health;
        health.healthy = false;
        health.code = Some(code);
        health.cause = Some(FOREIGN_TEXT.into());
        status.nodes[1] = NodeStatus::from_report(&record(2), Ok(broken), None, false);
    };
    assessed(3, add_problem)
}

fn metrics(status: &ClusterStatus) -> String {
    let mut samples = Samples::default();
    conclave_status_api::sample_status(&mut samples, status, true);
    encode(&samples.into_families()).unwrap()
}

fn check_cloudify(code: CauseCode, status: &ClusterStatus) {
    let is_outage = code.severity() == Severity::Critical;
    let affected = if is_outage {
        CloudifyHealth::Fail
    } else {
        CloudifyHealth::Degraded
    };
    let view = cloudify_status(status, false);
    assert_eq!(view.status, affected, "{code:?}");
    let services = [
        ("manager", Service::Manager),
        ("db", Service::Database),
        ("broker", Service::Broker),
    ];
    for (name, service) in services {
        let shown = &view.services[name];
        let is_affected = code.services().contains(&service);
        let expected = if is_affected {
            affected.clone()
        } else {
            CloudifyHealth::Ok
        };
        assert_eq!(shown.status, expected, "{code:?}: {name}");
        assert_eq!(shown.failures.is_empty(), !is_affected, "{code:?}: {name}");
        assert_eq!(shown.nodes["node1"].status, CloudifyHealth::Ok, "{code:?}: {name}");
    }
    assert!(
        view.services.values().any(|service| service.status == affected),
        "{code:?}"
    );
}

#[test]
fn every_cause_code_has_one_verdict_in_every_view() {
    for code in CauseCode::ALL.iter().copied() {
        let detailed = status_with(code);
        assert!(json!(detailed).to_string().contains(FOREIGN_TEXT));
        let status = detailed.redacted();
        let (health, headline) = match code.severity() {
            Severity::Critical => (Health::Unavailable, "Unavailable"),
            Severity::Error | Severity::Warning => (Health::Degraded, "Degraded"),
        };
        assert_eq!(status.status, health, "{code:?}");
        check_cloudify(code, &status);

        let autopilot = Autopilot::of(&status);
        assert_eq!(
            autopilot.is_healthy,
            !code.services().contains(&Service::Consul),
            "{code:?}"
        );
        assert_eq!(autopilot.failure_tolerance, status.failure_tolerance);

        let metrics = metrics(&status);
        let labels = format!(
            "{{code=\"{}\",severity=\"{}\"}} 1\n",
            code.as_str(),
            code.severity().as_str()
        );
        for sample in [
            format!("conclave_cluster_status{{status=\"{}\"}} 1\n", health.as_str()),
            format!("conclave_cluster_causes{labels}"),
            format!("conclave_cluster_root_causes{labels}"),
        ] {
            assert!(metrics.contains(&sample), "{sample}");
        }

        let page = conclave_console::render_verdict(&status);
        assert!(page.contains(&format!("{headline}: ")), "{code:?}: {page}");

        let is_own_cause = |cause: &&Cause| cause.code == code;
        assert_eq!(status.causes.iter().filter(is_own_cause).count(), 1, "{code:?}");
        let public_views = [
            json!(status).to_string(),
            json!(cloudify_status(&status, false)).to_string(),
            page,
        ];
        for view in public_views {
            assert_eq!(view.contains(FOREIGN_TEXT), code.has_public_description(), "{code:?}");
        }
    }
}

#[test]
fn each_service_reflects_its_own_components() {
    for (code, expected, is_autopilot_healthy) in EXPECTED {
        let status = status_with(code);
        let view = json!(cloudify_status(&status, false));
        let shown = ["manager", "db", "broker"].map(|name| view["services"][name]["status"].clone());
        assert_eq!(shown, expected, "{code:?}");
        assert_eq!(Autopilot::of(&status).is_healthy, is_autopilot_healthy, "{code:?}");
    }
}
