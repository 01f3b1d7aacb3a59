//! The checks of programs, disk, clock and sandbox.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_config::NodeConfig;
use conclave_net::PublicCertificate;
use conclave_operations::cgroups_need_delegation;

use super::{Check, Verdict};

const MIN_POSTGRES_VERSION: u32 = 14;
const MIN_FREE_BYTES: u64 = 1 << 30;
const SYNC_SAMPLES: usize = 15;
/// Raft's shortest election timeout is 150 ms, and every commit waits for the disk.
const MAX_SYNC_TIME: Duration = Duration::from_millis(50);
const CERTIFICATE_WARNING: jiff::SignedDuration = jiff::SignedDuration::from_hours(14 * 24);

/// Returns the first line that a program prints.
fn output_of(program: impl AsRef<Path>, arguments: &[&str]) -> Result<String> {
    let name = program.as_ref().display();
    let output = Command::new(program.as_ref())
        .args(arguments)
        .output()
        .with_context(|| format!("failed to run {name}"))?;
    ensure!(output.status.success(), "{name} failed ({})", output.status);
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned())
}

/// Checks the expiry of the operator's certificate. The check of the configuration reports unreadable files.
pub(super) fn certificate(config: &NodeConfig) -> Option<Check> {
    let tls = config.tls.as_ref()?;
    let certificate = PublicCertificate::load(&tls.certificate_file, &tls.key_file).ok()?;
    let until = certificate.validity().until;
    let (verdict, detail) = match until.duration_since(conclave_runtime::clock::now()) {
        left if left.is_negative() => (
            Verdict::Failed,
            format!("expired at {until}: replace tls.certificate_file"),
        ),
        left if left < CERTIFICATE_WARNING => (
            Verdict::Warning,
            format!("expires at {until}: renew tls.certificate_file"),
        ),
        _ if !certificate.has_root() => (
            Verdict::Warning,
            "its root CA is unknown, so /ca.pem is not enough for Python clients: append the root's certificate to \
             tls.certificate_file"
                .to_owned(),
        ),
        _ => (Verdict::Ok, format!("valid until {until}")),
    };
    Some(Check::new("certificate", verdict, detail))
}

pub(super) fn programs(config: &NodeConfig) -> Vec<Check> {
    let postgres = || {
        let dir = conclave_postgres::programs_dir(&config.data_dir, config.postgres_bin_dir.as_deref())?;
        let conclave_postgres::ProgramVersion { major, description } = conclave_postgres::ProgramVersion::of(&dir)?;
        ensure!(
            major >= MIN_POSTGRES_VERSION,
            "{description}: install version {MIN_POSTGRES_VERSION} or newer"
        );
        Ok(description)
    };
    let rabbitmq = conclave_messaging::installed_rabbitmq(&config.data_dir, config.rabbitmq_dir.as_deref());
    let influxdb = || {
        let line = output_of("influxd", &["version"]).context("metrics need InfluxDB 1.x")?;
        ensure!(
            line.contains(" v1.") || line.contains(" 1."),
            "{line}: metrics need InfluxDB 1.x"
        );
        Ok(line)
    };
    let python = match &config.operations.python {
        Some(python) => output_of(
            python,
            &[
                "-c",
                "import sys, cloudify.dispatch; print('Python', sys.version.split()[0])",
            ],
        )
        .context("operations.python must be an interpreter that has cloudify-common"),
        None => output_of(
            "python3",
            &[
                "-c",
                "import sys, venv, ensurepip; print('Python', sys.version.split()[0])",
            ],
        )
        .context("Python operations need python3 and python3-venv"),
    };
    let managed = config
        .external_database
        .is_none()
        .then(|| Check::from_result("PostgreSQL", Verdict::Failed, postgres()));
    let others = [
        Check::from_result(
            "RabbitMQ",
            Verdict::Failed,
            rabbitmq.map(|home| home.display().to_string()).map_err(Into::into),
        ),
        Check::from_result("InfluxDB", Verdict::Warning, influxdb()),
        Check::from_result("Python", Verdict::Warning, python),
    ];
    managed.into_iter().chain(others).collect()
}

/// Returns the data directory, or its nearest ancestor that exists.
fn nearest_dir(config: &NodeConfig) -> &Path {
    config
        .data_dir
        .ancestors()
        .find(|dir| dir.is_dir())
        .unwrap_or(&config.data_dir)
}

pub(super) fn disk(config: &NodeConfig) -> [Check; 3] {
    let dir = nearest_dir(config);
    let space = || {
        crate::check_data_dir_access(config)?;
        if let Some(inodes) = conclave_runtime::Inodes::of(dir)? {
            ensure!(
                !crate::disk::has_few_inodes(inodes, true),
                "only {} of {} inodes are free in {}: delete some files",
                inodes.free,
                inodes.total,
                dir.display()
            );
        }
        // Before the installation, the nearest directory may belong to another account.
        if dir == config.data_dir {
            let created = tempfile::tempfile_in(dir).and_then(|mut file| file.write_all(&[0; 4096]));
            created.with_context(|| format!("failed to create a file in {}", dir.display()))?;
        }
        let free = conclave_runtime::free_bytes(dir)?;
        let text = format!("{} MB free in {}", free >> 20, dir.display());
        ensure!(
            free >= MIN_FREE_BYTES,
            "{text}: free at least {} MB",
            MIN_FREE_BYTES >> 20
        );
        Ok(text)
    };
    let speed = || {
        let mut file = tempfile::tempfile_in(dir).with_context(|| format!("write to {}", dir.display()))?;
        let mut times = Vec::new();
        for _ in 0..SYNC_SAMPLES {
            let start = Instant::now();
            file.write_all(&[0; 4096]).and_then(|()| file.sync_data())?;
            times.push(start.elapsed());
        }
        times.sort();
        let median = times[SYNC_SAMPLES / 2];
        let text = format!("fsync takes {median:.1?}");
        ensure!(
            median <= MAX_SYNC_TIME,
            "{text}: use a faster disk, or set `election: cautious`"
        );
        Ok(text)
    };
    let scripts = conclave_operations::check_scripts_can_run(dir).map(|()| "programs may run".to_owned());
    [
        Check::from_result("mount options", Verdict::Failed, scripts.map_err(Into::into)),
        Check::from_result("disk space", Verdict::Failed, space()),
        Check::from_result("disk speed", Verdict::Warning, speed()),
    ]
}

pub(super) fn clock() -> Check {
    let synchronized = || {
        let answer = output_of("timedatectl", &["show", "--value", "--property=NTPSynchronized"]);
        ensure!(
            answer.context("unknown whether the clock is synchronized")? == "yes",
            "not synchronized: run chrony or systemd-timesyncd"
        );
        Ok("synchronized".to_owned())
    };
    Check::from_result("clock", Verdict::Warning, synchronized())
}

pub(super) fn sandbox(config: &NodeConfig, program: &Path) -> Vec<Check> {
    let detect = || {
        if config.data_dir.is_dir() {
            return crate::operations::sandboxes(config, program);
        }
        // The detection needs a data directory, so a temporary one stands in before the installation.
        let stand_in = tempfile::tempdir_in(nearest_dir(config))?;
        let data_dir = stand_in.path().to_owned();
        crate::operations::sandboxes(
            &NodeConfig {
                data_dir,
                ..config.clone()
            },
            program,
        )
    };
    let sandboxes = match detect() {
        Ok(sandboxes) => sandboxes,
        Err(error) => return vec![Check::from_result("sandbox", Verdict::Failed, Err(error))],
    };
    // This command does not run in the manager's unit. The status shows whether that has its cgroups.
    let is_unit_specific = |name: &str| matches!(name, "memory" | "cpu") && cgroups_need_delegation();
    let missing = sandboxes.missing().iter().filter(|(name, _)| !is_unit_specific(name));
    let warnings: Vec<Check> = missing
        .map(|(_, reason)| Check::new("sandbox", Verdict::Warning, reason))
        .collect();
    if warnings.is_empty() {
        return vec![Check::new("sandbox", Verdict::Ok, "all protections are available")];
    }
    warnings
}
