//! Which files somebody sees: those of what he sees in the record.

use std::collections::HashMap;

use conclave_auth::Principal;
use conclave_filesync::FilePath;
use conclave_store::{Resource, TenantScope};

use crate::FileServer;
use crate::error::FileServerError;
use crate::place::{Place, Readers, Things};

/// What permits to read the files of a tenant.
const READING: &str = "file_server_auth";

/// What somebody sees in a folder that he may look into.
pub(crate) struct Sight {
    /// The things that are in it, by name, and whether he sees them.
    known: HashMap<String, bool>,
    /// Whether he sees what else is there.
    others: bool,
    /// Whether the folder is of one thing that the record has.
    pub(crate) is_recorded: bool,
}

impl Sight {
    /// All that is there.
    pub(crate) fn whole() -> Self {
        Self {
            known: HashMap::new(),
            others: true,
            is_recorded: false,
        }
    }

    /// Whether he sees what has this name right below the folder.
    pub(crate) fn shows(&self, child: &FilePath) -> bool {
        self.knows(&String::from_utf8_lossy(child.name()))
    }

    fn knows(&self, name: &str) -> bool {
        self.known.get(name).copied().unwrap_or(self.others)
    }
}

impl FileServer {
    /// What somebody sees at a place; an error when that is nothing.
    pub(crate) async fn sight(&self, principal: &Principal, place: &Place) -> Result<Sight, FileServerError> {
        match &place.readers {
            Readers::Anybody | Readers::LoggedIn => {}
            Readers::Administrators => principal.authorize("snapshot_download", None)?,
            Readers::InTenant(tenant) => {
                self.tenant_exists(tenant).await?;
                principal.authorize(READING, Some(tenant))?;
            }
            Readers::Of(things, name) => {
                let sight = self.sight_of(principal, things, name.as_deref()).await?;
                match name {
                    None => return Ok(sight),
                    Some(name) if sight.knows(name) => {
                        return Ok(Sight {
                            is_recorded: sight.known.contains_key(name),
                            ..Sight::whole()
                        });
                    }
                    Some(_) => return Err(FileServerError::NotFound(place.path.to_string())),
                }
            }
        }
        Ok(Sight::whole())
    }

    async fn sight_of(
        &self,
        principal: &Principal,
        things: &Things,
        name: Option<&str>,
    ) -> Result<Sight, FileServerError> {
        let (resource, tenant) = match things {
            Things::Plugins => (Resource::PLUGINS, None),
            Things::Blueprints(tenant) => (Resource::BLUEPRINTS, Some(tenant.as_str())),
            Things::Deployments(tenant) => (Resource::DEPLOYMENTS, Some(tenant.as_str())),
        };
        let Some(tenant) = tenant else {
            let known = self
                .store
                .sights(resource, &principal.sight(READING), None, name)
                .await?;
            return Ok(Sight {
                known,
                others: false,
                is_recorded: false,
            });
        };
        self.tenant_exists(tenant).await?;
        let allowed = principal.authorize(READING, Some(tenant));
        let scope = TenantScope::Seen {
            tenants: allowed.iter().map(|()| tenant.to_owned()).collect(),
            user: principal.user.username.clone(),
        };
        let known = self.store.sights(resource, &scope, Some(tenant), name).await?;
        match allowed {
            // Plugins leave files of deployments before there is one, and after.
            Ok(()) => Ok(Sight {
                known,
                others: resource == Resource::DEPLOYMENTS,
                is_recorded: false,
            }),
            // Others have a look at the blueprints that are for all.
            Err(_) if resource == Resource::BLUEPRINTS && known.values().any(|seen| *seen) => Ok(Sight {
                known,
                others: false,
                is_recorded: false,
            }),
            Err(refused) => Err(refused.into()),
        }
    }

    async fn tenant_exists(&self, tenant: &str) -> Result<(), FileServerError> {
        if self.store.tenant_exists(tenant).await? {
            Ok(())
        } else {
            Err(FileServerError::NotFound(format!("the tenant {tenant}")))
        }
    }
}
