//! Loads the parts of the configuration that need more than parsing, so that an error appears before anything starts.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use conclave_config::NodeConfig;
use conclave_consul_api::Webhook;
use conclave_drill::DrillSchedule;

use crate::archive;

pub(crate) struct Preflight {
    /// The configuration file, unless the node runs inside another process.
    pub(crate) config_file: Option<PathBuf>,
    pub(crate) webhooks: Vec<Webhook>,
    pub(crate) drill_schedule: Option<DrillSchedule>,
}

impl Preflight {
    pub(crate) fn check(config: &NodeConfig, config_file: Option<&Path>) -> Result<Self> {
        config.backup.as_ref().map(archive::schedule).transpose()?;
        if let Some(file) = &config.workflows.hooks_file {
            let invalid = |reason| anyhow::anyhow!("workflows.hooks_file: {}: {reason}", file.display());
            conclave_executor::check_hooks_file(file).map_err(invalid)?;
        }
        let webhooks = config.status_api.webhooks.iter().enumerate().map(|(index, webhook)| {
            Webhook::load(&webhook.url, &webhook.secret_file, webhook.ca_file.as_deref())
                .with_context(|| format!("status_api.webhooks[{index}]"))
        });
        Ok(Self {
            config_file: config_file.map(Path::to_owned),
            webhooks: webhooks.collect::<Result<_>>()?,
            drill_schedule: config
                .drills
                .schedule
                .as_deref()
                .map(DrillSchedule::parse)
                .transpose()?,
        })
    }
}
