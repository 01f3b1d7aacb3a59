//! Parses a blueprint in its own process, which gets stored files from the manager through queries.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_blueprint::{
    BlueprintError, Diagnostic, Diagnostics, MemoryBudget, Plan, Resolver, parse, validate, validate_leniently,
};
use conclave_model::{ErrorCode, TenantName};
use conclave_runtime::isolation::{Job, JobLimits, Parent};
use conclave_store::{StoreError, StoredBlueprint};
use conclave_types::mask_url_credentials;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::blueprint_parser::INVALID_PREFIX;
use crate::diagnostics::{diagnostics_json, mask_credentials};
use crate::resolver::{ImportSource, ImportablePlugin, ManagerResolver};
use crate::{Error, Result};

#[derive(Serialize, Deserialize)]
pub(crate) enum BlueprintSource {
    /// The files in the job's root.
    Upload {
        main: String,
        /// Whether the mistakes that `conclave blueprint validate` rejects are errors.
        #[serde(default)]
        is_strict: bool,
    },
    /// A stored blueprint, with additional version constraints by package name.
    Stored {
        id: String,
        constraints: HashMap<String, String>,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ParseJob {
    pub(crate) root: PathBuf,
    pub(crate) source: BlueprintSource,
    pub(crate) tenant: TenantName,
    pub(crate) blueprints: Vec<StoredBlueprint>,
    pub(crate) plugins: Vec<ImportablePlugin>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ParseOutcome {
    pub(crate) plan: Result<Value>,
    pub(crate) findings: Findings,
}

/// The messages about an upload other than its errors, each with its place.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Findings {
    pub(crate) warnings: Vec<String>,
    pub(crate) notes: Vec<String>,
}

/// The calls of [`ImportSource`].
#[derive(Serialize, Deserialize)]
pub(crate) enum ImportQuery {
    HasFile(String),
    Read(String),
    MissingUrl(String),
    DownloadHasFailed(String),
    CatalogVersions(String),
    MissingPlugin { package: String, accepted: Vec<String> },
}

impl ImportSource for &Parent<'_, ImportQuery> {
    fn has_file(&self, path: &str) -> bool {
        self.query(ImportQuery::HasFile(path.to_owned()))
    }

    fn read(&self, path: &str) -> Result<String, String> {
        self.query(ImportQuery::Read(path.to_owned()))
    }

    fn url_is_missing(&self, url: &str) -> String {
        self.query(ImportQuery::MissingUrl(url.to_owned()))
    }

    fn download_has_failed(&self, url: &str) -> bool {
        self.query(ImportQuery::DownloadHasFailed(url.to_owned()))
    }

    fn plugin_is_missing(&self, package: &str, accepts: &dyn Fn(&str) -> bool) {
        let mut accepted: Vec<String> = self.query(ImportQuery::CatalogVersions(package.to_owned()));
        accepted.retain(|version| accepts(version));
        self.query(ImportQuery::MissingPlugin {
            package: package.to_owned(),
            accepted,
        })
    }
}

impl Job for ParseJob {
    const NAME: &str = "blueprint";
    type Query = ImportQuery;
    type Output = ParseOutcome;

    /// The parser has lower limits of its own, whose errors name a place in the blueprint.
    fn limits(&self) -> JobLimits {
        JobLimits {
            memory_bytes: 2 << 30,
            time: Duration::from_secs(120),
            // PostgreSQL stores no larger JSON value.
            output_bytes: 256 << 20,
        }
    }

    fn run(self, parent: &Parent<'_, ImportQuery>) -> ParseOutcome {
        let resolver = ManagerResolver::new(&self.root, parent, self.blueprints, &self.tenant);
        let resolver = resolver.with_plugins(self.plugins);
        match self.source {
            BlueprintSource::Upload { main, is_strict } => parse_files(&self.root, &main, is_strict, &resolver),
            BlueprintSource::Stored { id, constraints } => ParseOutcome {
                plan: parse_stored(&id, &resolver.with_constraints(constraints)),
                findings: Findings::default(),
            },
        }
    }
}

fn parse_stored(id: &str, resolver: &impl Resolver) -> Result<Value> {
    let main = resolver.blueprint(id);
    let main = main.ok_or_else(|| StoreError::NotFound(format!("The main file of blueprint {id}")))?;
    let plan = parse(&main, resolver).map_err(|mut errors| {
        mask_credentials(&mut errors.0);
        let message = format!("blueprint {id} cannot be read with other versions of its plugins: {errors}");
        Error::new(ErrorCode::PluginsUpdateFailed, message)
    })?;
    stored_form(&plan).map_err(|error| Error::new(ErrorCode::PluginsUpdateFailed, error.message))
}

/// Returns the JSON to store, unless the manager would need too much memory to read or show it.
fn stored_form(plan: &Plan) -> Result<Value, BlueprintError> {
    plan.check_unfolded_size()?;
    let stored = plan.to_stored();
    MemoryBudget::for_plan("its plan").charge_value(&stored)?;
    Ok(stored)
}

fn parse_files(root: &Path, main: &str, is_strict: bool, resolver: &impl Resolver) -> ParseOutcome {
    if !root.join(main).is_file() {
        let reason = format!("the archive has no {main}; {}", describe_yaml_files(root));
        return ParseOutcome {
            plan: Err(invalid_blueprint(reason, None)),
            findings: Findings::default(),
        };
    }
    let validation = if is_strict {
        validate(main, resolver)
    } else {
        validate_leniently(main, resolver)
    };
    ParseOutcome {
        plan: plan_to_store(root, validation.plan, resolver),
        findings: Findings {
            warnings: log_lines(validation.warnings),
            notes: log_lines(validation.notes),
        },
    }
}

/// Formats each diagnostic as one line that begins with its place.
fn log_lines(mut diagnostics: Vec<Diagnostic>) -> Vec<String> {
    /// A message quotes names from the blueprint, which can have any length.
    const MAX_LINE_CHARS: usize = 1_000;
    mask_credentials(&mut diagnostics);
    let mut lines = Vec::new();
    for found in diagnostics {
        let advice = found.suggestion.map(|name| format!("; did you mean '{name}'?"));
        let advice = mask_url_credentials(&advice.unwrap_or_default());
        let line = format!(
            "{}:{}:{}: {}{advice}",
            found.file, found.line, found.column, found.message
        );
        lines.push(line.replace('\0', "<NUL>").chars().take(MAX_LINE_CHARS).collect());
    }
    lines
}

/// Returns the stored form of a plan, if its policies are valid too.
fn plan_to_store(root: &Path, parsed: Result<Plan, Diagnostics>, resolver: &impl Resolver) -> Result<Value> {
    let plan = parsed.map_err(|mut errors| {
        mask_credentials(&mut errors.0);
        invalid_blueprint(errors.to_string(), Some(diagnostics_json(&errors.0, resolver)))
    })?;
    let plan = stored_form(&plan).map_err(|error| invalid_blueprint(error.message, None))?;
    check_policies(root, &plan)?;
    Ok(plan)
}

/// Rejects a blueprint that has an invalid or unsupported policy.
fn check_policies(root: &Path, plan: &Value) -> Result<()> {
    let read_source = |source: &str| {
        let file = root.join(source).canonicalize().ok()?;
        let is_allowed = file.starts_with(root.canonicalize().ok()?) && file.metadata().ok()?.len() < 1 << 20;
        conclave_yaml::decode(is_allowed.then(|| std::fs::read(file))?.ok()?).ok()
    };
    let files = conclave_policies::sources(plan)
        .into_iter()
        .filter_map(|source| Some((source, read_source(source)?)))
        .collect();
    let mut policies = conclave_policies::parse_policies(plan, None, &files).into_iter();
    policies.try_for_each(|policy| {
        policy
            .map(drop)
            .map_err(|error| invalid_blueprint(error.to_string(), None))
    })
}

pub(crate) fn invalid_blueprint(reason: String, diagnostics: Option<Value>) -> Error {
    let error = Error::new(ErrorCode::InvalidBlueprint, format!("{INVALID_PREFIX}{reason}"));
    diagnostics
        .into_iter()
        .fold(error, |error, faults| error.with_field("faults", faults))
}

/// Lists the YAML files near the root of the archive for an error message, as candidates for the main file.
fn describe_yaml_files(root: &Path) -> String {
    const MAX_LISTED: usize = 10;
    let mut names = Vec::new();
    let mut dirs = vec![(root.to_owned(), 0)];
    while let Some((dir, depth)) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if depth < 3 {
                    dirs.push((path, depth + 1));
                }
            } else if path
                .extension()
                .is_some_and(|extension| extension == "yaml" || extension == "yml")
            {
                let relative = path.strip_prefix(root).unwrap_or(&path);
                names.push(relative.to_string_lossy().into_owned());
            }
        }
    }
    names.sort_by_key(|name| (name.matches('/').count(), name.clone()));
    let more = if names.len() > MAX_LISTED { " and others" } else { "" };
    names.truncate(MAX_LISTED);
    if names.is_empty() {
        "it contains no YAML file".into()
    } else {
        format!(
            "it contains {}{more}: specify which one is the main file",
            names.join(", ")
        )
    }
}
