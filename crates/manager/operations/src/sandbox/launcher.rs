//! The launcher, which enters a [`Sandbox`] and then executes the tenant's program.

use std::convert::Infallible;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;

use rustix::fs::{Gid, Uid};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::file_access::{FileAccess, LandlockRules};
use super::{Program, Sandbox};

pub(crate) const NAME: &str = "conclave-launch";
/// The environment variable that holds the sandbox and the program as JSON.
pub(super) const VARIABLE: &str = "CONCLAVE_LAUNCH";

/// Runs as the launcher. Returns only if the program cannot be started.
pub(crate) fn main() -> i32 {
    let Err(error) = launch();
    let _ignored = writeln!(io::stderr(), "{error}");
    126
}

fn launch() -> io::Result<Infallible> {
    let request = std::env::var(VARIABLE).map_err(io::Error::other)?;
    let (sandbox, program): (Sandbox, Program) = serde_json::from_str(&request)?;
    let failed = |action: String| move |error: io::Error| io::Error::other(format!("failed to {action}: {error}"));
    enter(&sandbox).map_err(failed("enter the sandbox".into()))?;
    std::env::set_current_dir(&program.directory).map_err(failed(format!("enter {}", program.directory.display())))?;
    let mut command = std::process::Command::new(&program.path);
    command.args(&program.arguments).env_clear().envs(&program.environment);
    if let Some(name) = &program.name {
        command.arg0(name);
    }
    Err(failed(format!("start {}", program.path.display()))(command.exec()))
}

fn enter(sandbox: &Sandbox) -> io::Result<()> {
    rustix::process::setsid()?;
    // The OOM killer then picks this process first. The kernel rejects the write if the score is already higher.
    let _already_higher = std::fs::write("/proc/self/oom_score_adj", "500");
    for cgroup in &sandbox.cgroups {
        cgroup.apply()?;
    }
    // Landlock forbids mounting, so the mounts come first.
    sandbox.mounts.enter()?;
    let rules = sandbox.file_access.as_ref().map(FileAccess::rules).transpose()?;
    for (resource, limit) in [
        (Resource::Data, sandbox.process_memory),
        (Resource::Nproc, sandbox.processes),
    ] {
        if let Some(limit) = limit {
            // The machine may have a lower limit.
            let limit = Some(getrlimit(resource).maximum.map_or(limit, |allowed| allowed.min(limit)));
            setrlimit(
                resource,
                Rlimit {
                    current: limit,
                    maximum: limit,
                },
            )?;
        }
    }
    confine(sandbox.ids, rules)
}

/// Permanently drops the privileges of the calling thread. Every tenant process descends from such a thread.
pub(crate) fn confine(ids: Option<(u32, u32)>, rules: Option<LandlockRules>) -> io::Result<()> {
    if let Some(rules) = rules {
        rules.enforce()?;
    }
    if let Some((user, group)) = ids {
        let user = Uid::from_raw(user);
        let group = Gid::from_raw(group);
        rustix::thread::set_thread_groups(&[])?;
        rustix::thread::set_thread_res_gid(group, group, group)?;
        rustix::thread::set_thread_res_uid(user, user, user)?;
    }
    Ok(())
}
