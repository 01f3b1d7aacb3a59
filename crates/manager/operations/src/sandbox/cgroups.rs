//! Limits the memory and CPU time of all processes of an account, with cgroups of version 1 or 2.
//!
//! The groups are below `conclave-tenants`. In version 1, that is a child of the manager's group. In version 2, a group
//! with processes cannot have children, so it is a sibling. The limits of the groups above it still apply.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Limits;

const MOUNT_POINT: &str = "/sys/fs/cgroup";
const PARENT: &str = "conclave-tenants";
const CPU_PERIOD_MICROSECONDS: u64 = 100_000;
/// In version 1, the group competes with each of the manager's threads, which have a weight of 1024.
const VERSION_1_WEIGHT: u64 = 8 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Controller {
    Memory,
    Cpu,
}

/// The location of the tenants' cgroups for one controller.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Hierarchy {
    controller: Controller,
    parent: PathBuf,
    is_version_2: bool,
}

/// A group to create, and the values to write to its files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Cgroup {
    path: PathBuf,
    settings: Vec<(String, String)>,
}

impl Controller {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpu => "cpu",
        }
    }
}

impl Hierarchy {
    /// Finds the hierarchy of a controller, and checks that this process may change it.
    pub(super) fn find(controller: Controller) -> io::Result<Self> {
        let own_groups = std::fs::read_to_string("/proc/self/cgroup")?;
        let hierarchy = Self::locate(controller, &own_groups)
            .ok_or_else(|| io::Error::other("the manager's cgroup has no accessible parent"))?;
        hierarchy.parent_group().apply()?;
        Ok(hierarchy)
    }

    /// Computes the hierarchy from `own_groups`, which is the content of `/proc/self/cgroup`.
    fn locate(controller: Controller, own_groups: &str) -> Option<Self> {
        let path_of = |controller_name: &str| {
            own_groups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
                controllers
                    .split(',')
                    .any(|name| name == controller_name)
                    .then(|| Path::new(path))
            })
        };
        let root = Path::new(MOUNT_POINT);
        let (above, is_version_2) = match path_of(controller.name()) {
            Some(own) => (root.join(controller.name()).join(own), false),
            None => (root.join(path_of("")?.parent()?), true),
        };
        Some(Self {
            controller,
            parent: above.join(PARENT),
            is_version_2,
        })
    }

    fn parent_group(&self) -> Cgroup {
        let setting = match (self.is_version_2, self.controller) {
            (true, controller) => ("cgroup.subtree_control", format!("+{}", controller.name())),
            (false, Controller::Memory) => ("memory.use_hierarchy", "1".to_owned()),
            (false, Controller::Cpu) => ("cpu.shares", VERSION_1_WEIGHT.to_string()),
        };
        Cgroup::new(self.parent.clone(), [setting])
    }

    /// Returns the steps that move the calling process into an account's group.
    pub(super) fn groups(&self, account: &str, limits: &Limits) -> [Cgroup; 2] {
        let memory = limits
            .memory
            .unwrap_or_else(|| conclave_runtime::process::machine_memory() / 2);
        let quota = limits.cpus.map(|cpus| u64::from(cpus) * CPU_PERIOD_MICROSECONDS);
        let limit = match (self.is_version_2, self.controller) {
            (true, Controller::Memory) => Some(("memory.max", memory)),
            (false, Controller::Memory) => Some(("memory.limit_in_bytes", memory)),
            (true, Controller::Cpu) => quota.map(|quota| ("cpu.max", quota)),
            (false, Controller::Cpu) => quota.map(|quota| ("cpu.cfs_quota_us", quota)),
        };
        // Nodes that share a machine must not overwrite each other's limits.
        let name = format!("{account}-{}m-{}c", memory >> 20, limits.cpus.unwrap_or(0));
        let settings = limit.into_iter().chain([("cgroup.procs", 0)]);
        let own = Cgroup::new(
            self.parent.join(name),
            settings.map(|(file, value)| (file, value.to_string())),
        );
        [self.parent_group(), own]
    }
}

impl Cgroup {
    fn new(path: PathBuf, settings: impl IntoIterator<Item = (&'static str, String)>) -> Self {
        let settings = settings
            .into_iter()
            .map(|(file, value)| (file.to_owned(), value))
            .collect();
        Self { path, settings }
    }

    pub(super) fn apply(&self) -> io::Result<()> {
        let failed = |path: &Path, error| io::Error::other(format!("cannot write to {}: {error}", path.display()));
        match std::fs::create_dir(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(failed(&self.path, error)),
            _ => {}
        }
        for (file, value) in &self.settings {
            let path = self.path.join(file);
            let written = File::options()
                .write(true)
                .open(&path)
                .and_then(|mut file| file.write_all(value.as_bytes()));
            written.map_err(|error| failed(&path, error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes(controller: Controller, own_groups: &str) -> Option<Vec<String>> {
        let limits = Limits {
            process_memory: 0,
            processes: 0,
            memory: Some(1 << 30),
            cpus: Some(2),
            disk: None,
        };
        let groups = Hierarchy::locate(controller, own_groups)?.groups("a", &limits);
        let all = groups.iter().flat_map(|group| {
            let path = group.path.strip_prefix(MOUNT_POINT).unwrap();
            group
                .settings
                .iter()
                .map(|(file, value)| format!("{} {value}", path.join(file).display()))
        });
        Some(all.collect())
    }

    #[test]
    fn version_2_uses_a_sibling_of_the_managers_group() {
        assert_eq!(
            writes(Controller::Memory, "0::/system.slice/conclave.service\n").unwrap(),
            [
                "system.slice/conclave-tenants/cgroup.subtree_control +memory",
                "system.slice/conclave-tenants/a-1024m-2c/memory.max 1073741824",
                "system.slice/conclave-tenants/a-1024m-2c/cgroup.procs 0",
            ]
        );
        assert_eq!(writes(Controller::Cpu, "0::/\n"), None);
    }

    #[test]
    fn version_1_uses_a_child_of_the_managers_group() {
        assert_eq!(
            writes(Controller::Cpu, "4:cpuset:/\n2:cpu,cpuacct:/own\n0::/other\n").unwrap(),
            [
                "cpu/own/conclave-tenants/cpu.shares 8192",
                "cpu/own/conclave-tenants/a-1024m-2c/cpu.cfs_quota_us 200000",
                "cpu/own/conclave-tenants/a-1024m-2c/cgroup.procs 0",
            ]
        );
    }
}
