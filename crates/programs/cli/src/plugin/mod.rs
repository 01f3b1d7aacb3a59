//! `conclave plugin`: builds a plugin's wagon, and installs it in a cluster (docs/applications/plugins.md).

mod api;
mod install;
mod profile;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use conclave_model::{InstallationState, VisibilityLevel};
use conclave_plugins::{PluginSource, WagonBuild, WagonBuildOptions};
use serde_json::json;

use crate::interrupt::Interrupts;
use crate::out::print_line;
use api::PluginApi;
use profile::Profile;

#[derive(Subcommand)]
pub(crate) enum PluginCommand {
    /// Build a plugin, upload it with its plugin.yaml, and install it on the managers.
    ///
    /// The command connects with the active profile of `cfy`. It changes nothing if the tenant already has the plugin.
    #[command(after_help = "Examples:\n  \
        conclave plugin install ./my-plugin\n  \
        conclave plugin install https://github.com/cloudify-cosmo/cloudify-terraform-plugin@0.20.9\n  \
        conclave plugin install cloudify-aws-plugin==3.1.7 --yaml plugin.yaml --visibility global")]
    Install {
        #[command(flatten)]
        build: BuildArgs,
        /// The tenant that owns the plugin [default: that of the profile].
        #[arg(long, short)]
        tenant: Option<String>,
        /// Who can use the plugin: private, tenant or global [default: tenant, or that of an existing upload].
        #[arg(long, value_parser = parse_visibility)]
        visibility: Option<VisibilityLevel>,
    },
    /// Build a plugin's wagon without a manager, and write it to a directory with its YAML files.
    #[command(after_help = "Example:\n  conclave plugin build ./my-plugin --output dist")]
    Build {
        #[command(flatten)]
        build: BuildArgs,
        /// The directory for the files. Files with the same names are replaced.
        #[arg(long, short, value_name = "DIRECTORY")]
        output: PathBuf,
    },
}

#[derive(clap::Args)]
pub(crate) struct BuildArgs {
    /// A directory, an archive or its URL, a Git URL with an optional @REVISION, or a package such as my-plugin==1.0.
    source: String,
    /// A YAML file to use instead of those in the package. Can be repeated.
    #[arg(long, short, value_name = "FILE")]
    yaml: Vec<PathBuf>,
    /// A Python to build for, as a version such as 3.13 or as a path. Can be repeated [default: those of the
    /// managers, or without a manager the one nearest to 3.11].
    #[arg(long)]
    python: Vec<String>,
    /// Output JSON.
    #[arg(long)]
    json: bool,
}

fn parse_visibility(text: &str) -> Result<VisibilityLevel, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected private, tenant or global")
}

fn report(text: &str) {
    eprintln!("{text}");
}

impl BuildArgs {
    fn options(&self) -> Result<WagonBuildOptions> {
        let source = PluginSource::parse(&self.source, Path::new(&self.source).exists());
        Ok(WagonBuildOptions {
            source: source.map_err(anyhow::Error::msg)?,
            yaml_files: self.yaml.clone(),
            pythons: self.python.clone(),
            interpreters: configured_interpreters(),
            secret_dirs: vec![profile::cfy_dir()],
            report,
        })
    }
}

/// Returns the interpreters that the configuration of this machine's node names, if there is a node.
fn configured_interpreters() -> Vec<PathBuf> {
    let path = std::env::var_os("CONCLAVE_CONFIG").map_or_else(|| conclave_config::DEFAULT_FILE.into(), PathBuf::from);
    if !path.exists() {
        return Vec::new();
    }
    match conclave_config::load(&path) {
        Ok(config) => {
            let operations = config.operations;
            operations.python.into_iter().chain(operations.interpreters).collect()
        }
        Err(error) => {
            report(&format!("warning: looking for Python only on PATH: {error}"));
            Vec::new()
        }
    }
}

pub(crate) async fn run(command: PluginCommand) -> Result<()> {
    // The build has its own session, so only dropping it ends its processes and removes its files.
    let mut interrupts = Interrupts::listen()?;
    let work = async {
        match command {
            PluginCommand::Install {
                build,
                tenant,
                visibility,
            } => run_install(&build, tenant, visibility).await,
            PluginCommand::Build { build, output } => run_build(&build, &output).await,
        }
    };
    tokio::select! {
        result = work => result,
        () = interrupts.next() => bail!("interrupted; repeat the command to finish"),
    }
}

async fn run_install(arguments: &BuildArgs, tenant: Option<String>, visibility: Option<VisibilityLevel>) -> Result<()> {
    let mut options = arguments.options()?;
    let api = PluginApi::connect(Profile::load(tenant)?).await?;
    if options.pythons.is_empty() {
        options.pythons = api.python_versions().await?;
    }
    let install::Outcome { plugin, is_changed } = install::install(&api, &options, visibility).await?;
    if arguments.json {
        print_line(json!({
            "changed": is_changed,
            "id": plugin.id,
            "package_name": plugin.package_name,
            "package_version": plugin.package_version,
            "tenant": api.tenant(),
            "visibility": plugin.owner.visibility,
            "installed_on": install::managers_in(&plugin, &InstallationState::Installed),
        }));
    } else {
        print_line(format!(
            "{} {} is {} available in tenant {} (visibility {}, ID {})",
            plugin.package_name,
            plugin.package_version,
            if is_changed { "now" } else { "already" },
            api.tenant(),
            plugin.owner.visibility,
            plugin.id
        ));
    }
    Ok(())
}

async fn run_build(arguments: &BuildArgs, output: &Path) -> Result<()> {
    let options = arguments.options()?;
    let build = WagonBuild::prepare(&options).await?;
    let identity = build.identity.clone();
    std::fs::create_dir_all(output).with_context(|| format!("failed to create {}", output.display()))?;
    let built = build.finish().await?;
    let copy = |file: &PathBuf| -> Result<String> {
        let target = output.join(file.file_name().unwrap_or_default());
        std::fs::copy(file, &target).with_context(|| format!("failed to write {}", target.display()))?;
        Ok(target.display().to_string())
    };
    let wagon = copy(&built.wagon)?;
    let yaml_files = built.yaml_files.iter().map(copy).collect::<Result<Vec<_>>>()?;
    if arguments.json {
        print_line(json!({
            "package_name": identity.name,
            "package_version": identity.version,
            "wagon": wagon,
            "yaml": yaml_files,
        }));
    } else {
        print_line(format!("{wagon}\n{}", yaml_files.join("\n")));
    }
    Ok(())
}
