//! Uploads the plugins that a blueprint imports from the operator's catalog (docs/applications/plugins.md#the-catalog).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_auth::Permission;
use conclave_blueprint::compare_versions;
use conclave_model::{ErrorCode, UploadPlugin};
use conclave_net::{DownloadLimits, EgressFilter, HttpsClient, download, resolve_url};
use conclave_plugins::UploadJob;
use conclave_store::request_transaction;
use conclave_types::SecretUrl;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::isolated::in_parser_slot;
use crate::{Error, Result, Session};

const INDEX_BYTES_MAX: u64 = 16 << 20;
const PLUGIN_BYTES_MAX: u64 = 2 << 30;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// One version of a plugin. Its files are URLs, or paths relative to the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct CatalogEntry {
    name: String,
    version: String,
    wagon: String,
    yaml: Vec<String>,
}

/// The imports of one parse that no uploaded plugin satisfied. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct MissingPlugins {
    /// The catalog. It is only downloaded once an import has failed.
    catalog: Option<Arc<[CatalogEntry]>>,
    /// For each import, the newest entry that satisfies it.
    matches: Arc<Mutex<Vec<Option<CatalogEntry>>>>,
    uploaded: Vec<CatalogEntry>,
}

impl MissingPlugins {
    pub(crate) fn is_empty(&self) -> bool {
        self.matches.lock().is_empty()
    }

    fn entries_of(&self, package: &str) -> impl Iterator<Item = &CatalogEntry> {
        let entries = self.catalog.as_deref().unwrap_or_default().iter();
        entries.filter(move |entry| entry.name == package)
    }

    /// Returns the versions of a package that the catalog offers.
    pub(crate) fn versions(&self, package: &str) -> Vec<String> {
        self.entries_of(package).map(|entry| entry.version.clone()).collect()
    }

    /// Notes an import that no uploaded plugin satisfies, with those of the catalog's versions that it accepts.
    pub(crate) fn add(&self, package: &str, accepted: &[String]) {
        let suitable = self
            .entries_of(package)
            .filter(|entry| accepted.contains(&entry.version));
        let newest = suitable.max_by(|entry, other| compare_versions(&entry.version, &other.version));
        self.matches.lock().push(newest.cloned());
    }
}

impl Session {
    /// Takes one step toward providing the missing plugins. Returns whether the blueprint should be parsed again.
    pub(crate) async fn consult_catalog(&self, missing: &mut MissingPlugins) -> Result<bool> {
        let matches = std::mem::take(&mut *missing.matches.lock());
        let uploads = self.uploads.get();
        let Some(url) = uploads.plugin_catalog.as_ref().filter(|_| !matches.is_empty()) else {
            return Ok(false);
        };
        let work_dir = self.create_work_dir()?;
        // The operator has chosen the address, so no egress filter applies.
        let client = self.external_client(EgressFilter::default()).await?;
        if missing.catalog.is_none() {
            let index = work_dir.path().join("catalog.json");
            fetch(&client, url, "the index", &index, INDEX_BYTES_MAX).await?;
            let entries: Vec<_> =
                serde_json::from_slice(&tokio::fs::read(index).await?).map_err(|error| unusable(url, &error))?;
            missing.catalog = Some(entries.into());
            return Ok(true);
        }
        let Some(entry) = matches
            .into_iter()
            .flatten()
            .find(|entry| !missing.uploaded.contains(entry))
        else {
            return Ok(false);
        };
        self.authorize(Permission::PluginUpload)?;
        let files = work_dir.path().join("plugin");
        tokio::fs::create_dir(&files).await?;
        let wagon_url = resolve(url, &entry.wagon)?;
        fetch(
            &client,
            &wagon_url,
            &file_name(&wagon_url),
            &files.join("plugin.wgn"),
            PLUGIN_BYTES_MAX,
        )
        .await?;
        for yaml in &entry.yaml {
            let yaml_url = resolve(url, yaml)?;
            let name = file_name(&yaml_url);
            if name.is_empty() {
                return Err(unusable(
                    url,
                    &format!("a `yaml` entry of {} names no file", entry.name),
                ));
            }
            fetch(&client, &yaml_url, &name, &files.join(&name), INDEX_BYTES_MAX).await?;
        }
        let job = UploadJob {
            source: files,
            work: work_dir.path().to_owned(),
        };
        let parsed = in_parser_slot(self.tenant()?, move || job.read()).await??;
        // The plugin commits immediately, so that no transaction stays open during the next download.
        let store = Box::pin(self.plugins_store(UploadPlugin::default(), parsed));
        match request_transaction::outside(request_transaction::run(store)).await {
            // Another upload has needed the same plugin.
            Err(error) if error.code != ErrorCode::Conflict => return Err(error),
            _ => missing.uploaded.push(entry),
        }
        Ok(true)
    }
}

/// Returns the URL of a file that the catalog lists.
fn resolve(catalog: &SecretUrl, file: &str) -> Result<SecretUrl> {
    let invalid = || {
        unusable(
            catalog,
            &format!("{} is not a valid URL or path", SecretUrl::from(file)),
        )
    };
    resolve_url(catalog, file).ok_or_else(invalid)
}

/// Returns the last segment of a URL's path.
fn file_name(url: &SecretUrl) -> String {
    url.origin_and_path().rsplit('/').next().unwrap_or_default().to_owned()
}

fn unusable(url: &SecretUrl, reason: &dyn std::fmt::Display) -> Error {
    Error::new(
        ErrorCode::UrlNotFound,
        format!("failed to get a missing plugin from the catalog: {url}: {reason}"),
    )
}

/// Downloads a file, which errors call `name`.
async fn fetch(client: &HttpsClient, url: &SecretUrl, name: &str, destination: &Path, max_bytes: u64) -> Result<()> {
    let mut file = tokio::fs::File::create(destination).await?;
    let limits = DownloadLimits {
        max_bytes,
        timeout: DOWNLOAD_TIMEOUT,
    };
    let downloaded = download(client, url, limits, &mut file).await;
    downloaded
        .map(drop)
        .map_err(|error| unusable(url, &format!("failed to download {name}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CATALOG: &str = "https://host/plugins/catalog.json";

    #[test]
    fn files_resolve_against_the_catalog_url() {
        for (file, expected) in [
            ("x.wgn", "https://host/plugins/x.wgn"),
            ("/x.wgn", "https://host/x.wgn"),
            ("http://other/x.wgn", "http://other/x.wgn"),
            ("/get?from=http://other/x", "https://host/get?from=http://other/x"),
        ] {
            assert_eq!(resolve(&CATALOG.into(), file).unwrap().expose(), expected);
        }
    }

    #[test]
    fn slash_in_the_catalog_query_is_not_a_path_separator() {
        let catalog = format!("{CATALOG}?mirror=eu/west");
        assert_eq!(
            resolve(&catalog.into(), "x.wgn").unwrap().expose(),
            "https://host/plugins/x.wgn"
        );
    }

    #[test]
    fn invalid_file_url_is_rejected() {
        let error = resolve(&CATALOG.into(), "http://[").unwrap_err();
        assert!(error.to_string().contains("is not a valid URL or path"), "{error}");
    }
}
