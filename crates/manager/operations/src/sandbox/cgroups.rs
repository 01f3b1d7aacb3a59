//! Limits the memory and CPU time of all processes of an account, with cgroups of version 1 or 2.
//!
//! The groups are below the manager's own, so the limits of its systemd unit or its container include all tenants.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Limits;
use super::delegation::{DelegatedGroup, OWN_LEAF};
use super::memory_watch::MemoryWatch;

pub(super) const MOUNT_POINT: &str = "/sys/fs/cgroup";
const PARENT: &str = "conclave-tenants";
const CPU_PERIOD_MICROSECONDS: u64 = 100_000;
/// In version 1, the group competes with each of the manager's threads, which have a weight of 1024.
const VERSION_1_WEIGHT: u64 = 8 * 1024;
/// Without a shared parent, the manager's leaf competes with each tenant's group, which has a weight of 100.
const LEAF_WEIGHT: u64 = 2000;
/// These files exist only if the kernel accounts for swap. Without them, a tenant could exceed its limit by swapping.
const SWAP_FILES: [&str; 2] = ["memory.swap.max", "memory.memsw.limit_in_bytes"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Controller {
    Memory,
    Cpu,
}

/// The location of the tenants' cgroups for one controller.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Hierarchy {
    controller: Controller,
    /// The group that contains the manager and the tenants.
    delegated: DelegatedGroup,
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
        let hierarchy = Self::locate(controller, &own_groups, DelegatedGroup::take_over)?;
        hierarchy.parents().iter().try_for_each(Cgroup::apply)?;
        hierarchy.restore_limits()?;
        Ok(hierarchy)
    }

    /// Computes the hierarchy from `own_groups`, which is the content of `/proc/self/cgroup`.
    fn locate(
        controller: Controller,
        own_groups: &str,
        take_over: impl FnOnce(&Path) -> io::Result<DelegatedGroup>,
    ) -> io::Result<Self> {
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
        let version_1_path = path_of(controller.name());
        let delegated = match (version_1_path, path_of("")) {
            (Some(own), _) => DelegatedGroup {
                path: root.join(controller.name()).join(own),
                allows_nesting: true,
            },
            (None, Some(own)) => take_over(&root.join(own))?,
            (None, None) => return Err(io::Error::other("the kernel has no such cgroup controller")),
        };
        Ok(Self {
            controller,
            delegated,
            is_version_2: version_1_path.is_none(),
        })
    }

    /// Returns the steps that prepare the groups above those of the tenants.
    fn parents(&self) -> Vec<Cgroup> {
        let setting = match (self.is_version_2, self.controller) {
            (true, controller) => ("cgroup.subtree_control", format!("+{}", controller.name())),
            (false, Controller::Memory) => ("memory.use_hierarchy", "1".to_owned()),
            (false, Controller::Cpu) => ("cpu.shares", VERSION_1_WEIGHT.to_string()),
        };
        let DelegatedGroup { path, allows_nesting } = &self.delegated;
        let delegated = self.is_version_2.then(|| path.clone());
        let shared = allows_nesting.then(|| path.join(PARENT));
        let paths = delegated.into_iter().chain(shared);
        let mut groups: Vec<Cgroup> = paths.map(|path| Cgroup::new(path, [setting.clone()])).collect();
        if !allows_nesting && self.controller == Controller::Cpu {
            groups.push(Cgroup::new(
                path.join(OWN_LEAF),
                [("cpu.weight", LEAF_WEIGHT.to_string())],
            ));
        }
        groups
    }

    /// Returns an account's group with its limits. Nodes that share a machine must not overwrite each other's limits,
    /// so those are part of the name.
    fn limited_group(&self, account: &str, memory: u64, cpus: Option<u32>) -> Cgroup {
        let quota = cpus.map(|cpus| u64::from(cpus) * CPU_PERIOD_MICROSECONDS);
        let limits = match (self.is_version_2, self.controller) {
            (true, Controller::Memory) => vec![("memory.max", memory), (SWAP_FILES[0], 0)],
            (false, Controller::Memory) => vec![("memory.limit_in_bytes", memory), (SWAP_FILES[1], memory)],
            (true, Controller::Cpu) => Vec::from_iter(quota.map(|quota| ("cpu.max", quota))),
            (false, Controller::Cpu) => Vec::from_iter(quota.map(|quota| ("cpu.cfs_quota_us", quota))),
        };
        let separator = if self.delegated.allows_nesting { '/' } else { '.' };
        let name = format!("{PARENT}{separator}{account}-{}m-{}c", memory >> 20, cpus.unwrap_or(0));
        let settings = limits.into_iter().map(|(file, value)| (file, value.to_string()));
        Cgroup::new(self.delegated.path.join(name), settings)
    }

    /// Returns the steps that move the calling process into an account's group.
    pub(super) fn groups(&self, account: &str, limits: &Limits) -> Vec<Cgroup> {
        let mut own = self.limited_group(account, tenant_memory(limits), limits.cpus);
        own.settings.push(("cgroup.procs".into(), "0".into()));
        let mut groups = self.parents();
        groups.push(own);
        groups
    }

    /// Limits the operations that are still running after the unit's `ExecStopPost` has disabled the controllers.
    fn restore_limits(&self) -> io::Result<()> {
        for entry in self.delegated.path.read_dir()? {
            let name = entry?.file_name();
            if let Some((account, memory, cpus)) = parse_group_name(&name.to_string_lossy()) {
                self.limited_group(account, memory, cpus).apply()?;
            }
        }
        Ok(())
    }

    /// Removes an account's group with its counters. The kernel keeps a group that another node on this machine uses.
    pub(super) fn remove_group(&self, account: &str, limits: &Limits) -> io::Result<()> {
        let group = self.limited_group(account, tenant_memory(limits), limits.cpus);
        match std::fs::remove_dir(group.path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy) => Ok(()),
            result => result,
        }
    }

    /// Starts to watch an account's memory, if this is the hierarchy that limits it.
    pub(super) fn watch_memory(&self, account: &str, limits: &Limits) -> Option<MemoryWatch> {
        let memory = tenant_memory(limits);
        let watch = || MemoryWatch::new(self.limited_group(account, memory, limits.cpus).path, memory);
        (self.controller == Controller::Memory).then(watch)
    }
}

/// Returns the limit of a tenant in bytes, rounded to the megabytes that the name of its group shows.
fn tenant_memory(limits: &Limits) -> u64 {
    let half = conclave_runtime::process::machine_memory() / 2;
    limits.memory.unwrap_or(half) >> 20 << 20
}

/// Returns the account, the memory and the processors from the name of a tenant's group that has no shared parent.
fn parse_group_name(name: &str) -> Option<(&str, u64, Option<u32>)> {
    let name = name.strip_prefix(PARENT)?.strip_prefix('.')?;
    let (rest, cpus) = name.strip_suffix('c')?.rsplit_once('-')?;
    let (account, megabytes) = rest.strip_suffix('m')?.rsplit_once('-')?;
    let memory = megabytes.parse::<u64>().ok()? << 20;
    let cpus: u32 = cpus.parse().ok()?;
    Some((account, memory, (cpus > 0).then_some(cpus)))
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
            if SWAP_FILES.contains(&file.as_str()) && !path.exists() {
                continue;
            }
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

    fn writes(controller: Controller, own_groups: &str) -> Vec<String> {
        let limits = Limits {
            process_memory: 0,
            processes: 0,
            memory: Some(1 << 30),
            cpus: Some(2),
            disk: None,
        };
        let take_over = |own: &Path| Ok(DelegatedGroup::above_leaf(own).unwrap());
        let hierarchy = Hierarchy::locate(controller, own_groups, take_over).unwrap();
        let groups = hierarchy.groups("a", &limits);
        let all = groups.iter().flat_map(|group| {
            let path = group.path.strip_prefix(MOUNT_POINT).unwrap();
            group
                .settings
                .iter()
                .map(|(file, value)| format!("{} {value}", path.join(file).display()))
        });
        all.collect()
    }

    #[test]
    fn version_2_stays_inside_the_unit() {
        assert_eq!(
            writes(Controller::Memory, "0::/conclave.service/manager\n"),
            [
                "conclave.service/cgroup.subtree_control +memory",
                "conclave.service/conclave-tenants/cgroup.subtree_control +memory",
                "conclave.service/conclave-tenants/a-1024m-2c/memory.max 1073741824",
                "conclave.service/conclave-tenants/a-1024m-2c/memory.swap.max 0",
                "conclave.service/conclave-tenants/a-1024m-2c/cgroup.procs 0",
            ]
        );
    }

    #[test]
    fn without_a_subgroup_from_systemd_no_child_has_controllers() {
        assert_eq!(
            writes(Controller::Cpu, "0::/conclave-manager\n"),
            [
                "cgroup.subtree_control +cpu",
                "conclave-manager/cpu.weight 2000",
                "conclave-tenants.a-1024m-2c/cpu.max 200000",
                "conclave-tenants.a-1024m-2c/cgroup.procs 0",
            ]
        );
        let parsed = parse_group_name("conclave-tenants.a-b-1024m-0c");
        assert_eq!(parsed, Some(("a-b", 1 << 30, None)));
    }

    #[test]
    fn version_1_uses_a_child_of_the_managers_group() {
        assert_eq!(
            writes(Controller::Cpu, "4:cpuset:/\n2:cpu,cpuacct:/own\n0::/other\n"),
            [
                "cpu/own/conclave-tenants/cpu.shares 8192",
                "cpu/own/conclave-tenants/a-1024m-2c/cpu.cfs_quota_us 200000",
                "cpu/own/conclave-tenants/a-1024m-2c/cgroup.procs 0",
            ]
        );
    }
}
