//! What runs operations on this node.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use conclave_config::{Accounts, NodeConfig};
use conclave_filesync::{FileSync, Quota};
use conclave_net::NodeIdentity;
use conclave_operations::{ApiAccess, ClosedFolder, Dispatcher, Limits, PythonOptions, WorkplaceOptions};
use conclave_plugins::{EnvironmentsOptions, PluginEnvironments};
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use conclave_store::Store;
use conclave_workdirs::{Workdirs, WorkdirsOptions};

use crate::plugin_supplies::ManagerSupplies;

/// Who installs plugins when the manager is root: somebody who owns nothing.
const INSTALLER: &str = "nobody";

/// The dispatcher; `program` is this very program, which is `ctx` as well.
pub(crate) fn dispatcher(
    config: &NodeConfig,
    identity: &NodeIdentity,
    program: &Path,
    store: &Store,
    files: &FileSync,
    tasks: &Tasks,
) -> Result<Dispatcher> {
    let options = EnvironmentsOptions {
        root: config.data_dir.join("environments"),
        account: Account::for_children(INSTALLER)?,
        python: config.operations.python.clone(),
        interpreters: config.operations.interpreters.clone(),
        me: config.node.name.clone(),
    };
    let supplies = Arc::new(ManagerSupplies {
        store: store.clone(),
        files: files.clone(),
        me: config.node.name.clone(),
    });
    let environments = PluginEnvironments::start(options, supplies.clone(), tasks)
        .with_context(|| format!("prepare {}", config.data_dir.join("environments").display()))?;
    let (installer, shutdown) = (environments.clone(), tasks.shutdown());
    tasks.spawn("requested plugin installations", async move {
        shutdown.run_until(supplies.install_wanted(&installer)).await;
    });
    let mut environment = config.operations.environment.clone();
    // Where Cloudify's library looks for the folder of a plugin.
    environment.insert(
        "CFY_PLUGINS_ROOT".into(),
        environments.root().to_string_lossy().into_owned(),
    );
    let workplace = WorkplaceOptions {
        work_dir: config.data_dir.join("operations"),
        program: program.to_owned(),
        account: account(&config.accounts)?,
        environment,
        closed: config.operations.separate.then(|| ClosedFolder {
            path: config.data_dir.clone(),
            readable: ["environments", "python"].map(|name| config.data_dir.join(name)).into(),
        }),
        limits: Limits {
            memory: config.operations.process_memory.saturating_mul(1 << 20),
            processes: config.operations.processes,
        },
        fixed_paths: true,
    };
    let python = PythonOptions {
        environments: Arc::new(environments),
        api: ApiAccess::new(
            vec![config.node.address.to_string()],
            config.ports.internal,
            identity.authorities.clone(),
        ),
        worker: conclave_operations::Worker::Manager(config.node.name.clone()),
        files: config.data_dir.join("python"),
        tasks: tasks.clone(),
    };
    Ok(Dispatcher::new(workplace, python)?)
}

/// Starts the replication of the directories that the dispatcher's operations run in.
pub(crate) fn workdirs(
    config: &NodeConfig,
    dispatcher: &Dispatcher,
    store: &Store,
    files: &FileSync,
    tasks: &Tasks,
) -> Result<Workdirs> {
    let options = WorkdirsOptions {
        me: config.node.name.clone(),
        files: files.clone(),
        store: store.clone(),
        directories: dispatcher.directories(),
        quota: Quota {
            bytes: config.operations.workdir_size.saturating_mul(1 << 20),
            entries: config.operations.workdir_files,
        },
    };
    Workdirs::start(options, tasks).context("prepare the replication of working directories")
}

/// The account of the default configuration is made when it is missing, so that a node that is upgraded starts.
fn account(accounts: &Accounts) -> Result<Account> {
    let name = &accounts.operations;
    let account = if *name == Accounts::default().operations {
        Account::for_children_or_new(name)
    } else {
        Account::for_children(name)
    };
    account.context("accounts.operations")
}
