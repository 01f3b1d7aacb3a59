//! Routes for plugins and their updates (docs/applications/plugins.md).

use axum::extract::Request;
use conclave_model::{
    DownloadPlugin, DownloadPluginYaml, ErrorCode, Plugin, PluginId, PluginPython, PluginsUpdate, UploadPlugin,
    UploadedPlugins,
};
use conclave_services::{Error, Result, Session};

use crate::list::list;
use crate::object;
use crate::reply::Download;
use crate::route_table::{Access, Route};
use crate::state::RestState;
use crate::upload::{UPLOAD_BYTES_MAX, UPLOAD_LIMITS, create_upload_dir, receive};

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Uploads a wagon, a zip of a wagon with its YAML files, or a bundle of several plugins. Either all plugins
        /// are stored or none.
        POST "/plugins", PluginUpload =>
            upload(options: Query, state: Raw, request: Raw)
                .created().expensive().body_limit(UPLOAD_BYTES_MAX).errors(&[
                    ErrorCode::InvalidPlugin, ErrorCode::UrlNotFound,
                ]).audited("upload plugin", "plugin_archive_url:hidden title id visibility private_resource");
        /// Lists plugins.
        GET "/plugins", PluginList => list<Plugin>(selection: Raw);
        /// Returns a plugin.
        GET "/plugins/{id}", PluginGet =>
            object::get<Plugin>(id: Path, options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Deletes a plugin. With `force`, blueprints may still use it.
        DELETE "/plugins/{id}", PluginDelete =>
            Session::plugin_delete(id: Path, options: OptionalBody).errors(&[ErrorCode::PluginInUse]).without_retry()
                .audited("delete plugin", "force").checkable();
        /// Changes the owner, labels or resource tags of a plugin.
        PATCH "/plugins/{id}", PluginUpload => Session::plugin_update(id: Path, request: Body)
            .audited("update plugin", "creator labels blueprint_labels resource_tags:keys");
        /// Installs a plugin on managers and agents before its first use.
        POST "/plugins/{id}", PluginUpload =>
            Session::plugin_install(id: Path, request: Body).errors(&[ErrorCode::UnknownAction]).without_retry()
                .audited("install plugin", "action managers agents");
        /// Stores the state of a plugin on one manager or agent.
        PUT "/plugins/{id}", Access::Handler(PluginUpload, "not for executions") =>
            Session::plugin_state_set(id: Path, report: Body).precondition(may_report_state)
                .audited("report plugin state", "manager agent state error:hidden");
        /// Downloads the wagon of a plugin.
        GET "/plugins/{id}/archive", PluginDownload => archive(id: Path, options: Query);
        /// Downloads the YAML file of a plugin.
        GET "/plugins/{id}/yaml", PluginDownload => yaml(id: Path, options: Query);
        /// Widens the visibility of a plugin.
        PATCH "/plugins/{id}/set-visibility", ResourceSetVisibility =>
            Session::visibility_set<Plugin>(id: Path, request: Body)
                .audited("set visibility", "visibility private_resource");
        /// Returns the Python version for which the responding manager wants wagons to be built.
        GET "/plugin-python", PluginList => python(state: Raw);
        /// Lists updates of plugins.
        GET "/plugins-updates", PluginsUpdateList => list<PluginsUpdate>(selection: Raw);
        /// Returns an update of plugins.
        GET "/plugins-updates/{id}", PluginsUpdateGet =>
            object::get<PluginsUpdate>(id: Path, options: Query).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Updates the plugins of all deployments of a blueprint. The ID is that of the blueprint.
        POST "/plugins-updates/{id}/update/initiate", PluginsUpdateCreate =>
            Session::plugins_update_start(id: Path, request: Body)
                .expensive().errors(&[ErrorCode::PluginsUpdateFailed]).idempotent()
                .audited("start plugins update", "plugin_names to_latest to_minor all_to_latest all_to_minor \
                    all_tenants force auto_correct_types reevaluate_active_statuses");
        /// Returns an update of plugins. It does nothing else, because the managers finalize it.
        POST "/plugins-updates/{id}/update/finalize", PluginsUpdateCreate => Session::get<PluginsUpdate>(id: Path)
            .audited("finalize plugins update", "");
    }
}

fn may_report_state(session: &Session) -> Result<()> {
    session.authorize_plugin_state().map(drop)
}

async fn upload(
    session: &Session,
    options: UploadPlugin,
    state: RestState,
    request: Request,
) -> Result<UploadedPlugins> {
    session.tenant()?;
    let dir = create_upload_dir(&state, request.headers()).await?;
    let archive = dir.path().join("received");
    receive(
        &state,
        request,
        options.plugin_archive_url.as_ref(),
        &archive,
        UPLOAD_LIMITS,
    )
    .await?;
    session.plugin_upload(options, archive).await
}

async fn python(_: &Session, state: RestState) -> Result<PluginPython> {
    let version = state.environments.preferred_python().await;
    let version = version.map_err(|error| Error::unavailable(error.message))?;
    Ok(PluginPython { version })
}

async fn archive(session: &Session, id: PluginId, options: DownloadPlugin) -> Result<Download> {
    let mut names = session.plugin_file_names(id).await?;
    if !options.full_archive {
        return download(session, id, &names.pop().unwrap_or_default()).await;
    }
    let mut files = Vec::new();
    for name in names {
        files.push((session.files.read(&format!("plugins/{id}/{name}")).await?, name));
    }
    let fill = move |zip: &mut zip::ZipWriter<_>| {
        files.into_iter().try_for_each(|(content, name)| {
            zip.start_file(name, zip::write::SimpleFileOptions::default())?;
            Ok(std::io::Write::write_all(zip, &content)?)
        })
    };
    Download::zip(session, &id.to_string(), fill).await
}

async fn yaml(session: &Session, id: PluginId, options: DownloadPluginYaml) -> Result<Download> {
    download(session, id, &session.plugin_yaml_name(id, options).await?).await
}

async fn download(session: &Session, id: PluginId, name: &str) -> Result<Download> {
    Ok(Download::stored(
        name,
        session.files.open(format!("plugins/{id}/{name}")).await?,
    ))
}
