//! `conclave blueprint`: validates, plans and draws blueprints without a manager.

mod rendering;
mod validate;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use conclave_blueprint::deployment::{DeploymentRequest, ManagerLookup, deployment_plan, reject_decimal_inputs};
use conclave_blueprint::topology::IdSource;
use conclave_blueprint::{BlueprintError, Diagnostic, Diagnostics, DirectoryResolver, ErrorClass, Plan, parse};
use rand::Rng;
use serde_json::json;

use self::rendering::{display_path, print_errors};
use crate::inputs;
use crate::out::print_line;

#[derive(Subcommand)]
pub(crate) enum BlueprintCommand {
    /// Print a blueprint's plan as JSON.
    #[command(after_help = "Example:\n  conclave blueprint plan app.yaml --inputs inputs.yaml --deployment")]
    Plan {
        /// The blueprint's main file.
        #[arg(value_parser = main_file)]
        file: PathBuf,
        /// Input values to validate: a YAML or JSON file, a directory of such files, `key=value;key=value`, or
        /// inline YAML or JSON.
        #[arg(long, short)]
        inputs: Vec<String>,
        /// A plugin's YAML file, or a directory to search for imports, whose optional resolver.json maps URLs to
        /// directories.
        #[arg(long = "resolve", value_name = "PATH")]
        resolve: Vec<PathBuf>,
        /// Print the deployment plan, with inputs applied, functions evaluated and instances created.
        #[arg(long)]
        deployment: bool,
    },
    /// Draw a blueprint's topology as SVG.
    #[command(after_help = "Example:\n  conclave blueprint show app.yaml -o topology.svg")]
    Show {
        /// The blueprint's main file.
        #[arg(value_parser = main_file)]
        file: PathBuf,
        /// Write the drawing to this file [default: standard output].
        #[arg(long, short)]
        output: Option<PathBuf>,
        /// A plugin's YAML file, or a directory to search for imports, whose optional resolver.json maps URLs to
        /// directories.
        #[arg(long = "resolve", value_name = "PATH")]
        resolve: Vec<PathBuf>,
    },
    /// Validate blueprints, and report all errors and likely mistakes with their locations.
    ///
    /// The uses of an imported plugin are checked only if --resolve supplies its YAML file. The exit status is 1 if a
    /// blueprint is invalid.
    #[command(after_help = "Example:\n  conclave blueprint validate app.yaml --resolve plugin.yaml --json")]
    Validate {
        /// The blueprints' main files.
        #[arg(required = true, value_parser = main_file)]
        files: Vec<PathBuf>,
        /// A plugin's YAML file, or a directory to search for imports, whose optional resolver.json maps URLs to
        /// directories.
        #[arg(long = "resolve", value_name = "PATH")]
        resolve: Vec<PathBuf>,
        /// Exit with 1 if there are warnings too.
        #[arg(long)]
        fail_on_warnings: bool,
        /// Output JSON.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(command: &BlueprintCommand) -> ExitCode {
    match command {
        BlueprintCommand::Plan {
            file,
            inputs,
            resolve,
            deployment,
        } => plan(file, inputs, resolve, *deployment),
        BlueprintCommand::Show { file, output, resolve } => match parse_blueprint(file, resolve) {
            Ok(plan) => draw(&plan, output.as_deref()),
            Err(diagnostics) => {
                print_errors(file, diagnostics.0);
                ExitCode::FAILURE
            }
        },
        BlueprintCommand::Validate {
            files,
            resolve,
            fail_on_warnings,
            json,
        } => validate::run(files, resolve, *fail_on_warnings, *json),
    }
}

fn plan(file: &Path, input_args: &[String], resolve: &[PathBuf], deployment: bool) -> ExitCode {
    let plan = match parse_blueprint(file, resolve) {
        Ok(plan) => plan,
        Err(diagnostics) => {
            let diagnostic = diagnostics.first();
            let error = json!({
                "error_code": diagnostic.code,
                "error_class": diagnostic.class.name(),
                "message": diagnostic.message,
                "file": display_path(file, diagnostic),
                "line": diagnostic.line,
                "column": diagnostic.column,
                "path": diagnostic.path,
            });
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    if !deployment && input_args.is_empty() {
        print_line(plan.to_json());
        return ExitCode::SUCCESS;
    }
    let inputs = match inputs::read(input_args) {
        Ok(inputs) => inputs,
        Err(input_error) => {
            let line = json!({
                "error_code": null,
                "error_class": "InputsError",
                "message": input_error.message,
                "file": input_args.join(" "),
                "line": input_error.line,
                "column": input_error.column,
                "path": "",
            });
            eprintln!("{line}");
            return ExitCode::FAILURE;
        }
    };
    let request = DeploymentRequest {
        inputs,
        auto_correct: true,
        ..DeploymentRequest::default()
    };
    let planned = reject_decimal_inputs(&plan, &request.inputs)
        .and_then(|()| deployment_plan(&plan, &request, &NoManager, &mut RandomSuffix));
    match planned {
        Ok(planned) => {
            print_line(if deployment { planned.to_json() } else { plan.to_json() });
            ExitCode::SUCCESS
        }
        Err(diagnostic) => {
            let error = json!({
                "error_code": diagnostic.code, "error_class": diagnostic.class.name(), "message": diagnostic.message,
                "file": file, "line": 0, "column": 0, "path": diagnostic.path,
            });
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Stub for planning without a manager. It reports that every secret exists.
struct NoManager;

impl ManagerLookup for NoManager {
    fn has_secret(&self, _: &str) -> Result<Option<bool>, BlueprintError> {
        Ok(Some(true))
    }
}

struct RandomSuffix;

impl IdSource for RandomSuffix {
    fn suffix(&mut self) -> String {
        const LETTERS: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
        let mut random = rand::rng();
        (0..6)
            .map(|_| char::from(LETTERS[random.random_range(0..LETTERS.len())]))
            .collect()
    }
}

fn draw(plan: &Plan, output: Option<&Path>) -> ExitCode {
    let drawing = conclave_drawing::svg(plan);
    let Some(output) = output else {
        print_line(drawing.trim_end());
        return ExitCode::SUCCESS;
    };
    match std::fs::write(output, drawing) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{} cannot be written: {error}", output.display());
            ExitCode::FAILURE
        }
    }
}

/// A directory stands for the `blueprint.yaml` in it.
#[allow(clippy::unnecessary_wraps, reason = "clap requires this signature")]
fn main_file(argument: &str) -> Result<PathBuf, std::convert::Infallible> {
    let path = PathBuf::from(argument);
    Ok(if path.is_dir() {
        path.join("blueprint.yaml")
    } else {
        path
    })
}

fn parse_blueprint(file: &Path, resolve: &[PathBuf]) -> Result<Plan, Diagnostics> {
    let (name, resolver) = resolver(file, resolve)?;
    let mut parsed = parse(&name, &resolver);
    if let Err(errors) = &mut parsed {
        advise_resolve(&mut errors.0);
    }
    parsed
}

/// Replaces the advice for a manager in the errors about imports that only `--resolve` can supply here.
fn advise_resolve(errors: &mut [Diagnostic]) {
    for error in errors {
        if error.class != ErrorClass::InvalidBlueprintImport {
            continue;
        }
        if let Some((plugin, _)) = error.message.split_once(" not found: ") {
            error.message = format!("{plugin} not found: pass its YAML file with `--resolve plugin.yaml`");
        } else if error.message.ends_with("was not found") {
            error.message += ": put it into DIR/blueprints/ID/, and pass `--resolve DIR`";
        }
    }
}

/// Returns the name of the main file and a resolver for its imports.
fn resolver(file: &Path, resolve: &[PathBuf]) -> Result<(String, DirectoryResolver), Diagnostics> {
    let dir = file
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let name = file
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let mut resolver = DirectoryResolver::new(dir);
    for path in resolve {
        resolver = if path.is_dir() {
            resolver.with_resources(path)
        } else {
            let added = resolver.with_plugin_file(path);
            added.map_err(|reason| unusable_path_error(path, &reason))?
        };
    }
    Ok((name, resolver))
}

fn unusable_path_error(path: &Path, reason: &str) -> Diagnostics {
    Diagnostics(vec![Diagnostic {
        class: ErrorClass::InvalidBlueprintImport,
        code: None,
        message: format!("failed to read --resolve {}: {reason}", path.display()),
        file: String::new(),
        line: 0,
        column: 0,
        path: String::new(),
        source_line: String::new(),
        suggestion: None,
    }])
}

#[cfg(test)]
mod tests {
    use super::rendering::render_diagnostic;
    use super::*;

    #[test]
    fn a_plan_converts_text_inputs_in_every_form() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("blueprint.yaml");
        let text = "tosca_definitions_version: cloudify_dsl_1_5\ninputs: {port: {type: integer}}\n\
                    node_types: {t: {}}\nnode_templates: {a: {type: t}}\n";
        std::fs::write(&file, text).unwrap();
        for inputs in ["port=80", "port: '80'", r#"{"port": "80"}"#] {
            assert_eq!(plan(&file, &[inputs.into()], &[], true), ExitCode::SUCCESS, "{inputs}");
        }
        assert_eq!(plan(&file, &["port: http".into()], &[], true), ExitCode::FAILURE);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
    fn diagnostics_show_source_line_and_suggestion() {
        let dir = std::env::temp_dir().join(format!("conclave-validate-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let file = dir.join("blueprint.yaml");
        let text = "tosca_definitions_version: cloudify_dsl_1_3\n\
                    imports: [cloudify/types/types.yaml]\n\
                    node_templates:\n  a: {type: cloudify.nodes.Rooot}\n  b:\n    type: cloudify.nodes.Root\n    \
                    propertys: {x: {get_inptu: y}}\n";
        std::fs::write(&file, text).unwrap();
        let diagnostics = parse_blueprint(&file, &[]).unwrap_err();
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(diagnostics.0.len(), 2, "{diagnostics}");
        let output: String = diagnostics
            .0
            .iter()
            .map(|diagnostic| render_diagnostic(&file, "error", diagnostic))
            .collect();
        assert!(
            output.contains("4 |   a: {type: cloudify.nodes.Rooot}\n  |             ^^^^^^^^^^^^^^^^^^^^\n"),
            "{output}"
        );
        assert!(output.contains("help: did you mean 'cloudify.nodes.Root'?"), "{output}");
        assert!(output.contains("help: did you mean 'properties'?"), "{output}");
    }
}
