//! `conclave blueprint`: validates, plans and draws blueprints without a manager.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use conclave_blueprint::deployment::{DeploymentRequest, ManagerLookup, deployment_plan};
use conclave_blueprint::topology::IdSource;
use conclave_blueprint::{BlueprintError, Diagnostic, Diagnostics, DirectoryResolver, Plan, parse, validate};
use rand::Rng;
use serde_json::json;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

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
        /// A directory to search for imports. Its optional resolver.json maps URLs to directories.
        #[arg(long = "resolve", value_name = "DIR")]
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
        /// A directory to search for imports. Its optional resolver.json maps URLs to directories.
        #[arg(long = "resolve", value_name = "DIR")]
        resolve: Vec<PathBuf>,
    },
    /// Validate blueprints, and report all errors with their locations.
    #[command(after_help = "Example:\n  conclave blueprint validate app.yaml")]
    Validate {
        /// The blueprints' main files.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// A directory to search for imports. Its optional resolver.json maps URLs to directories.
        #[arg(long = "resolve", value_name = "DIR")]
        resolve: Vec<PathBuf>,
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
            Err(diagnostics) => print_errors(file, diagnostics),
        },
        BlueprintCommand::Validate { files, resolve } => {
            let mut code = ExitCode::SUCCESS;
            for file in files {
                let (name, resolver) = resolver(file, resolve);
                let validation = validate(&name, &resolver);
                for warning in &validation.warnings {
                    eprintln!("{}", render_diagnostic(file, "warning", warning));
                }
                match validation.plan {
                    Ok(_) => print_line(format_args!("{}: valid", file.display())),
                    Err(diagnostics) => code = print_errors(file, diagnostics),
                }
            }
            code
        }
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
    match deployment_plan(&plan, &request, &NoManager, &mut RandomSuffix) {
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
    let (name, resolver) = resolver(file, resolve);
    parse(&name, &resolver)
}

/// Returns the name of the main file and a resolver for its imports.
fn resolver(file: &Path, resolve: &[PathBuf]) -> (String, DirectoryResolver) {
    let dir = file
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let name = file
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let resolver = resolve.iter().fold(DirectoryResolver::new(dir), |resolver, dir| {
        resolver.with_resources(dir)
    });
    (name, resolver)
}

/// Returns the path of a diagnostic's file in a form that can be opened from the working directory.
fn display_path(main: &Path, diagnostic: &Diagnostic) -> String {
    let beside = main.parent().unwrap_or(Path::new("")).join(&diagnostic.file);
    if diagnostic.file.is_empty() {
        main.display().to_string()
    } else if beside.exists() {
        beside.display().to_string()
    } else {
        diagnostic.file.clone()
    }
}

/// Prints all errors in source order.
fn print_errors(main: &Path, diagnostics: Diagnostics) -> ExitCode {
    let mut errors = diagnostics.0;
    errors.sort_by(|a, b| (&a.file, a.line, a.column).cmp(&(&b.file, b.line, b.column)));
    for diagnostic in &errors {
        eprintln!("{}", render_diagnostic(main, "error", diagnostic));
    }
    let count = errors.len();
    eprintln!(
        "{}: {count} {}",
        main.display(),
        if count == 1 { "error" } else { "errors" }
    );
    ExitCode::FAILURE
}

/// Formats a diagnostic with its source line, as a compiler does.
fn render_diagnostic(main: &Path, kind: &str, diagnostic: &Diagnostic) -> String {
    let mut text = format!("{kind}: {}\n", diagnostic.message);
    let margin = diagnostic.line.to_string().len();
    let file = display_path(main, diagnostic);
    if diagnostic.line == 0 {
        text += &format!("{:margin$}--> {file}\n", "");
    } else {
        text += &format!("{:margin$}--> {file}:{}:{}\n", "", diagnostic.line, diagnostic.column);
        text += &format!("{:margin$} |\n{} | {}\n", "", diagnostic.line, diagnostic.source_line);
        text += &format!(
            "{:margin$} | {}\n",
            "",
            underline(&diagnostic.source_line, diagnostic.column as usize)
        );
    }
    if !diagnostic.path.is_empty() {
        text += &format!("{:margin$} = path: {}\n", "", diagnostic.path);
    }
    if let Some(name) = &diagnostic.suggestion {
        text += &format!("{:margin$} = help: did you mean '{name}'?\n", "");
    }
    text
}

/// Returns a line of carets that underlines the word starting at `column`.
fn underline(line: &str, column: usize) -> String {
    let start = line
        .char_indices()
        .nth(column.saturating_sub(1))
        .map_or(line.len(), |(at, _)| at);
    let (before, rest) = line.split_at(start);
    let indent: String = before
        .chars()
        .map(|c| {
            if c == '\t' {
                "\t".to_owned()
            } else {
                " ".repeat(c.width().unwrap_or(0))
            }
        })
        .collect();
    let word = match rest.chars().next().filter(|quote| "'\"".contains(*quote)) {
        Some(quote) => rest[1..].find(quote).map_or(rest, |end| &rest[..end + 2]),
        None => {
            let end = rest.find([' ', ',', ']', '}', '#']).unwrap_or(rest.len());
            rest[..end].trim_end_matches(':')
        }
    };
    indent + &"^".repeat(word.width().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn underline_aligns_with_tabs_and_wide_characters() {
        assert_eq!(underline("  a: {type: x, b: y}", 6), "     ^^^^^");
        assert_eq!(underline("  a: {type: x, b: y}", 7), "      ^^^^");
        assert_eq!(underline("\tähre: 'a b' # c", 8), "\t      ^^^^^");
        assert_eq!(underline("土: {土: x}", 5), "     ^^");
        assert_eq!(underline("", 1), "^");
    }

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
