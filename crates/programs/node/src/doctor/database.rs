//! Checks the external database with the manager's own connector.

use anyhow::{Result, bail};
use conclave_config::ExternalDatabaseSection;
use conclave_net::NodeIdentity;

use super::{Check, Verdict};
use crate::ExternalConnection;

const NAME: &str = "external database";

pub(super) async fn examine(section: &ExternalDatabaseSection, identity: Option<&NodeIdentity>) -> Check {
    let database = match connect(section, identity).await {
        Ok(database) => database,
        Err(error) => return Check::new(NAME, Verdict::Failed, format!("{error:#}")),
    };
    match database.warning {
        Some(warning) => Check::new(NAME, Verdict::Warning, warning),
        None => Check::new(
            NAME,
            Verdict::Ok,
            format!("PostgreSQL {} accepts writes", database.version),
        ),
    }
}

async fn connect(section: &ExternalDatabaseSection, identity: Option<&NodeIdentity>) -> Result<ExternalConnection> {
    let database = ExternalConnection::open(section).await?;
    if let Some((owner, identity)) = database.cluster_id().zip(identity)
        && owner != identity.cluster_id
    {
        bail!("the database belongs to another cluster, {owner}: check `external_database`");
    }
    Ok(database)
}
