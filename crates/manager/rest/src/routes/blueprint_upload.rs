//! How a blueprint comes in.

use std::path::{Path as FilePath, PathBuf};

use axum::Json;
use axum::body::HttpBody as _;
use axum::extract::{FromRequest, Multipart, Path, Request, State};
use axum::http::{StatusCode, header};
use conclave_archive::{ArchiveError, ArchiveKind, Limits, single_folder, unpack};
use conclave_blueprint::{Resolver, parse};
use conclave_filesync::{Expected, FileSyncError, RememberedTree};
use conclave_runtime::{aside, clock, compute};
use conclave_store::{NewBlueprint, Resource, StoreError};
use conclave_types::ExecutionId;
use serde_json::{Map, Value};
use uuid::Uuid;

use super::identity::check_lettered_id;
use super::{UPLOAD, UPLOAD_BYTES_MAX};
use crate::body::{only, truth};
use crate::error::ApiError;
use crate::faults::faults;
use crate::fetch::fetch;
use crate::guard::Caller;
use crate::labels::Labels;
use crate::list::{pairs, shown};
use crate::resolver::{ManagerResolver, ReplicatedTree};
use crate::shape::Content;
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .put("/blueprints/{id}", "blueprint_upload", upload)
        .content(Content::File)
        .query(&PARAMETERS)
        .put("/blueprints/{id}/validate", "blueprint_upload", validate)
        .content(Content::File)
        .query(&PARAMETERS)
        .bodies_up_to(UPLOAD_BYTES_MAX)
}

/// What an upload may say. It is read before it is answered, `async_upload` or not: its execution has ended then.
const PARAMETERS: [&str; 7] = [
    "visibility",
    "private_resource",
    "async_upload",
    "application_file_name",
    BY_ADDRESS,
    "labels",
    "skip_execution",
];
/// Names an archive that the manager is to fetch.
const BY_ADDRESS: &str = "blueprint_archive_url";

/// What an upload says besides the archive.
struct Upload {
    archive: PathBuf,
    parameters: Map<String, Value>,
}

/// An upload that is fit to be stored.
struct Taken {
    new: NewBlueprint,
    kind: ArchiveKind,
    archive: PathBuf,
    /// Its files.
    root: PathBuf,
    /// Holds both.
    work: tempfile::TempDir,
}

/// Receives, unpacks and parses.
async fn take(state: &RestState, caller: &Caller, id: &str, request: Request) -> Result<Taken, ApiError> {
    let reader = caller.reader()?;
    let tenant = reader.tenant.clone();
    // What it holds takes as much again, at least: an upload that has no room is not begun.
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    state.files.check_upload(length.unwrap_or_default())?;
    let work = tempfile::tempdir_in(&state.work_dir).map_err(|error| ApiError::internal(error.to_string()))?;
    let upload = receive(state, request, work.path()).await?;
    let parameters = Value::Object(upload.parameters);
    only(&parameters, &PARAMETERS)?;
    if truth(&parameters, "skip_execution")? {
        return Err(ApiError::bad(
            "skip_execution: this manager reads every blueprint that it takes",
        ));
    }
    let text = |key: &str| {
        parameters[key]
            .as_str()
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    };
    let is_private = truth(&parameters, "private_resource")?.then_some(true);
    let visibility = visibility::read(caller, parameters["visibility"].as_str(), is_private)?;
    let labels = Labels::of_request(&parameters["labels"])?;
    let main = text("application_file_name")
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "blueprint.yaml".into());
    let main = percent_encoding::percent_decode_str(&main)
        .decode_utf8_lossy()
        .into_owned();
    let (archive, folder, name) = (upload.archive.clone(), work.path().join("unpacked"), main.clone());
    let (held, of) = (state.store.blueprints_importable(&reader).await?, tenant.clone());
    let tree = ReplicatedTree {
        files: state.files.clone(),
        runtime: tokio::runtime::Handle::current(),
    };
    let plugins = state.store.plugins_importable(&reader).await?;
    let resolver = move |root: &FilePath| ManagerResolver::new(root, tree, held, &of).with_plugins(plugins);
    let taken = compute(move || take_apart(&archive, &folder, &name, resolver)).await;
    let (kind, root, plan) = taken??;
    let labels = labels.with_declared(&plan["blueprint_labels"])?;
    let new = NewBlueprint {
        tenant,
        id: id.to_owned(),
        visibility: visibility.unwrap_or_default(),
        creator: caller.principal.user.id,
        main_file_name: main,
        description: plan["description"].as_str().map(str::to_owned),
        plan,
        labels: labels.to_json(&caller.principal.user.username, clock::now()),
        upload_execution: ExecutionId(Uuid::new_v4()),
    };
    Ok(Taken {
        new,
        kind,
        archive: upload.archive,
        root,
        work,
    })
}

/// Refuses what an upload would, whether or not the id is taken, and keeps nothing.
async fn validate(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    request: Request,
) -> Result<StatusCode, ApiError> {
    check_lettered_id("blueprint_id", &id)?;
    let taken = take(&state, &caller, &id, request).await?;
    compute(move || drop(taken)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Takes an upload, replicates and stores it. Whatever fails, nothing is left of it.
async fn upload(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    request: Request,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let tenant = caller.tenant()?.to_owned();
    check_lettered_id("blueprint_id", &id)?;
    if state.store.blueprint_exists(&tenant, &id).await? {
        return Err(ApiError::conflict(format!(
            "blueprint with id={id} already exists on tenant `{tenant}`"
        )));
    }
    let Taken {
        new,
        kind,
        archive,
        root,
        work,
    } = take(&state, &caller, &id, request).await?;
    let files = format!("blueprints/{tenant}/{id}");
    let archived = format!("uploaded-blueprints/{tenant}/{id}");
    let packed = work.path().join("archive");
    std::fs::create_dir(&packed)
        .and_then(|()| std::fs::rename(&archive, packed.join(format!("{id}.{}", kind.extension()))))
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let place = take_place(&state, &tenant, &id, [(&files, &root), (&archived, &packed)]).await?;
    let store = state.store.clone();
    let storing = aside(async move { store.blueprint_create(&new).await }).await;
    if let Err(error) = storing? {
        // An unknown outcome may have stored it: its files must stay then.
        if !matches!(error, StoreError::UnknownOutcome) {
            place.give_back(&state).await;
        }
        return Err(error.into());
    }
    if place.is_lost(&state) {
        // Somebody took the place before the record knew of us. The record has decided now.
        let ours = [(files.into_bytes(), root), (archived.into_bytes(), packed)];
        let ours = ours
            .into_iter()
            .map(|(tree, folder)| (tree, folder, Expected::Anything));
        state.files.put_trees(ours.collect()).await?;
    }
    let object = shown(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
    Ok((StatusCode::CREATED, object))
}

/// Where an upload has put its files.
struct Place {
    /// What was there before.
    before: Vec<RememberedTree>,
    trees: Vec<String>,
    version: u64,
}

impl Place {
    /// Leaves everything as it was before, unless somebody else has put something there since.
    async fn give_back(self, state: &RestState) {
        let expected = Expected::Version(self.version);
        let before = self.before.into_iter().map(|tree| (tree, expected)).collect();
        if let Err(error) = state.files.put_back(before).await {
            tracing::warn!(trees = ?self.trees, %error, "files of a refused upload are left");
        }
    }

    fn is_lost(&self, state: &RestState) -> bool {
        let version = |tree: &String| state.files.entry(tree).map(|found| found.version);
        self.trees.iter().any(|tree| version(tree) != Some(self.version))
    }
}

/// Puts an upload's trees, in one change, where nothing is. What an upload that was cut off has left there is replaced; of two uploads at
/// once, one is refused, so that their files never mix.
async fn take_place(
    state: &RestState,
    tenant: &str,
    id: &str,
    trees: [(&String, &PathBuf); 2],
) -> Result<Place, ApiError> {
    let exists = || ApiError::conflict(format!("blueprint with id={id} already exists on tenant `{tenant}`"));
    for attempt in 0.. {
        let before = trees
            .iter()
            .map(|(tree, _)| state.files.remember(tree))
            .collect::<Result<Vec<_>, _>>()?;
        // What was looked at before this holds as long as the trees are as they were then.
        if state.store.blueprint_exists(tenant, id).await? {
            return Err(exists());
        }
        let puts = trees.iter().zip(&before).map(|((tree, folder), before)| {
            let (tree, folder): (&String, &PathBuf) = (tree, folder);
            (tree.clone().into_bytes(), folder.clone(), before.expected())
        });
        match state.files.put_trees(puts.collect()).await {
            Ok(version) => {
                let trees = trees.iter().map(|(tree, _)| (*tree).clone()).collect();
                return Ok(Place { before, trees, version });
            }
            Err(FileSyncError::Conflict(_)) if attempt == 0 => {}
            Err(FileSyncError::Conflict(_)) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Err(exists())
}

/// Unpacks and parses. Blocking.
fn take_apart<R: Resolver>(
    archive: &FilePath,
    folder: &FilePath,
    main: &str,
    resolver: impl FnOnce(&FilePath) -> R,
) -> Result<(ArchiveKind, PathBuf, Value), ApiError> {
    let kind = unpack(archive, folder, &Limits::default()).map_err(|error| match &error {
        ArchiveError::System { source, .. } if is_full(source) => ApiError::unavailable(error.to_string()),
        _ => ApiError::bad(error.to_string()),
    })?;
    let root = single_folder(folder).unwrap_or_else(|| folder.to_owned());
    if !root.join(main).is_file() {
        return Err(invalid(format!("the archive has no {main}; {}", held_yaml(&root))));
    }
    let resolver = resolver(&root);
    let plan = parse(main, &resolver)
        .map_err(|found| invalid(found.to_string()).with("faults", faults(&found.0, &resolver)))?;
    let plan = plan.to_stored();
    check_policies(&root, &plan)?;
    Ok((kind, root, plan))
}

/// Refuses a policy that could never act.
fn check_policies(root: &FilePath, plan: &Value) -> Result<(), ApiError> {
    let read = |source: &str| {
        let file = root.join(source).canonicalize().ok()?;
        let is_fit = file.starts_with(root.canonicalize().ok()?) && file.metadata().ok()?.len() < 1 << 20;
        conclave_yaml::decode(is_fit.then(|| std::fs::read(file))?.ok()?).ok()
    };
    let files = conclave_policies::sources(plan)
        .into_iter()
        .filter_map(|source| Some((source, read(source)?)))
        .collect();
    let mut policies = conclave_policies::read(plan, None, &files).into_iter();
    policies.try_for_each(|policy| policy.map(drop).map_err(|error| invalid(error.to_string())))
}

fn invalid(why: String) -> ApiError {
    let message = format!("Invalid blueprint - {why}");
    ApiError::new(StatusCode::BAD_REQUEST, "invalid_blueprint_error", message)
}

/// Names the YAML files near the top, of which one may be meant.
fn held_yaml(root: &FilePath) -> String {
    const SHOWN: usize = 10;
    let mut found = Vec::new();
    let mut folders = vec![(root.to_owned(), 0)];
    while let Some((folder, depth)) = folders.pop() {
        for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if depth < 3 {
                    folders.push((path, depth + 1));
                }
            } else if path
                .extension()
                .is_some_and(|extension| extension == "yaml" || extension == "yml")
            {
                let below = path.strip_prefix(root).unwrap_or(&path);
                found.push(below.to_string_lossy().into_owned());
            }
        }
    }
    found.sort_by_key(|name| (name.matches('/').count(), name.clone()));
    let more = if found.len() > SHOWN { " and others" } else { "" };
    found.truncate(SHOWN);
    if found.is_empty() {
        "it holds no YAML file at all".into()
    } else {
        format!("it holds {}{more}: name the one that is meant", found.join(", "))
    }
}

/// Multipart, or a raw body with parameters in the query (docs/reference/rest-api.md#uploading-a-blueprint).
async fn receive(state: &RestState, request: Request, work: &FilePath) -> Result<Upload, ApiError> {
    let is_multipart = request
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.starts_with("multipart/"));
    let archive = work.join("upload");
    if !is_multipart {
        let parameters = pairs(request.uri().query())
            .into_iter()
            .map(|(key, value)| {
                // Labels come as the JSON that they are in forms.
                let json = (key == "labels").then(|| serde_json::from_str(&value).ok()).flatten();
                (key, json.unwrap_or(Value::String(value)))
            })
            .collect::<Map<String, Value>>();
        match address(&parameters) {
            Some(_) if request.body().size_hint().lower() > 0 => return Err(two_archives()),
            Some(url) => fetch(state, url, &archive, UPLOAD.bytes).await?,
            None => {
                let body = request.into_body().into_data_stream();
                state.files.receive(body, &archive, UPLOAD).await?;
            }
        }
        return Ok(Upload { archive, parameters });
    }
    let broken = |error: axum::extract::multipart::MultipartError| ApiError::bad(error.body_text());
    let mut form = Multipart::from_request(request, &())
        .await
        .map_err(|error| ApiError::bad(error.body_text()))?;
    let (mut parameters, mut received) = (Map::new(), false);
    while let Some(field) = form.next_field().await.map_err(broken)? {
        match field.name() {
            Some("params") => {
                let text = field.text().await.map_err(broken)?;
                parameters = serde_json::from_str(&text).map_err(|error| ApiError::bad(format!("params: {error}")))?;
            }
            Some("blueprint_archive") => {
                state.files.receive(field, &archive, UPLOAD).await?;
                received = true;
            }
            _ => {}
        }
    }
    match address(&parameters) {
        Some(_) if received => return Err(two_archives()),
        Some(url) => {
            fetch(state, url, &archive, UPLOAD.bytes).await?;
            received = true;
        }
        None => {}
    }
    if !received {
        return Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            "upload_missing_file",
            "the form has no field blueprint_archive",
        ));
    }
    Ok(Upload { archive, parameters })
}

fn two_archives() -> ApiError {
    ApiError::bad(format!("an archive and {BY_ADDRESS} say two things: give one of them"))
}

/// Where the archive is, when it does not come with the request.
fn address(parameters: &Map<String, Value>) -> Option<&str> {
    parameters
        .get(BY_ADDRESS)
        .and_then(Value::as_str)
        .filter(|url| !url.is_empty())
}

/// Whether the disk has no room any more: what has some at the beginning may run out of it.
fn is_full(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}
