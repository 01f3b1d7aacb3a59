//! `conclave blueprint`: the language without a manager.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use conclave_blueprint::deployment::{DeploymentRequest, Surroundings, deployment_plan};
use conclave_blueprint::topology::IdSource;
use conclave_blueprint::{Diagnostic, Diagnostics, Fault, FolderResolver, Plan, parse, validate};
use rand::Rng;
use serde_json::json;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::inputs;
use crate::out::say;

#[derive(Subcommand)]
pub(crate) enum BlueprintCommand {
    /// Print a blueprint's plan as JSON.
    #[command(after_help = "Example:\n  conclave blueprint plan app.yaml --inputs inputs.yaml --deployment")]
    Plan {
        /// The blueprint's main file.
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
        BlueprintCommand::Show { file, output, resolve } => match read(file, resolve) {
            Ok(plan) => draw(&plan, output.as_deref()),
            Err(diagnostics) => show_all(file, diagnostics),
        },
        BlueprintCommand::Validate { files, resolve } => {
            let mut code = ExitCode::SUCCESS;
            for file in files {
                let (name, resolver) = resolver(file, resolve);
                let found = validate(&name, &resolver);
                for warning in &found.warnings {
                    eprintln!("{}", rendered(file, "warning", warning));
                }
                match found.plan {
                    Ok(_) => say(format_args!("{}: valid", file.display())),
                    Err(diagnostics) => code = show_all(file, diagnostics),
                }
            }
            code
        }
    }
}

fn plan(file: &Path, given: &[String], resolve: &[PathBuf], deployment: bool) -> ExitCode {
    let plan = match read(file, resolve) {
        Ok(plan) => plan,
        Err(diagnostics) => {
            let fault = diagnostics.first();
            let error = json!({
                "error_code": fault.code, "error_class": fault.class.name(), "message": fault.message,
                "file": shown_file(file, fault), "line": fault.line, "column": fault.column, "path": fault.path,
            });
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    if !deployment && given.is_empty() {
        say(plan.to_json());
        return ExitCode::SUCCESS;
    }
    let inputs = match inputs::read(given) {
        Ok(inputs) => inputs,
        Err(wrong) => {
            let line = json!({
                "error_code": null, "error_class": "InputsError", "message": wrong.message, "file": given.join(" "),
                "line": wrong.line, "column": wrong.column, "path": "",
            });
            eprintln!("{line}");
            return ExitCode::FAILURE;
        }
    };
    let request = DeploymentRequest {
        inputs: inputs.values,
        auto_correct: inputs.are_texts,
        ..DeploymentRequest::default()
    };
    match deployment_plan(&plan, &request, &NoManager, &mut RandomSuffix) {
        Ok(made) => {
            say(if deployment { made.to_json() } else { plan.to_json() });
            ExitCode::SUCCESS
        }
        Err(fault) => {
            let error = json!({
                "error_code": fault.code, "error_class": fault.class.name(), "message": fault.message,
                "file": file, "line": 0, "column": 0, "path": fault.path,
            });
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Without a manager every secret is taken to be there.
struct NoManager;

impl Surroundings for NoManager {
    fn has_secret(&self, _: &str) -> Result<Option<bool>, Fault> {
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
        say(drawing.trim_end());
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

fn read(file: &Path, resolve: &[PathBuf]) -> Result<Plan, Diagnostics> {
    let (name, resolver) = resolver(file, resolve);
    parse(&name, &resolver)
}

/// The name of the main file, and what finds the others.
fn resolver(file: &Path, resolve: &[PathBuf]) -> (String, FolderResolver) {
    let folder = file
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let name = file
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let resolver = resolve.iter().fold(FolderResolver::new(folder), |resolver, folder| {
        resolver.with_resources(folder)
    });
    (name, resolver)
}

/// The file of a fault as it can be opened from here.
fn shown_file(main: &Path, fault: &Diagnostic) -> String {
    let beside = main.parent().unwrap_or(Path::new("")).join(&fault.file);
    if fault.file.is_empty() {
        main.display().to_string()
    } else if beside.exists() {
        beside.display().to_string()
    } else {
        fault.file.clone()
    }
}

/// All faults, in the order of the text.
fn show_all(main: &Path, diagnostics: Diagnostics) -> ExitCode {
    let mut faults = diagnostics.0;
    faults.sort_by(|a, b| (&a.file, a.line, a.column).cmp(&(&b.file, b.line, b.column)));
    for fault in &faults {
        let code = fault
            .code
            .map_or_else(|| fault.class.name().to_owned(), |code| code.to_string());
        eprintln!("{}", rendered(main, &format!("error[{code}]"), fault));
    }
    let count = faults.len();
    eprintln!(
        "{}: {count} {}",
        main.display(),
        if count == 1 { "error" } else { "errors" }
    );
    ExitCode::FAILURE
}

/// The fault with its line, in the manner of compilers.
fn rendered(main: &Path, kind: &str, fault: &Diagnostic) -> String {
    let mut text = format!("{kind}: {}\n", fault.message);
    let margin = fault.line.to_string().len();
    let file = shown_file(main, fault);
    if fault.line == 0 {
        text += &format!("{:margin$}--> {file}\n", "");
    } else {
        text += &format!("{:margin$}--> {file}:{}:{}\n", "", fault.line, fault.column);
        text += &format!("{:margin$} |\n{} | {}\n", "", fault.line, fault.source_line);
        text += &format!("{:margin$} | {}\n", "", mark(&fault.source_line, fault.column as usize));
    }
    if !fault.path.is_empty() {
        text += &format!("{:margin$} = path: {}\n", "", fault.path);
    }
    if let Some(name) = &fault.suggestion {
        text += &format!("{:margin$} = help: did you mean '{name}'?\n", "");
    }
    text
}

/// What stands below a line to mark the word that begins at a column.
fn mark(line: &str, column: usize) -> String {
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
    fn marks_stand_under_what_is_seen() {
        assert_eq!(mark("  a: {type: x, b: y}", 6), "     ^^^^^");
        assert_eq!(mark("  a: {type: x, b: y}", 7), "      ^^^^");
        assert_eq!(mark("\tähre: 'a b' # c", 8), "\t      ^^^^^");
        assert_eq!(mark("土: {土: x}", 5), "     ^^");
        assert_eq!(mark("", 1), "^");
    }

    #[test]
    fn faults_are_shown_like_a_compiler_does() {
        let folder = std::env::temp_dir().join(format!("conclave-validate-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let file = folder.join("blueprint.yaml");
        let text = "tosca_definitions_version: cloudify_dsl_1_3\n\
                    imports: [cloudify/types/types.yaml]\n\
                    node_templates:\n  a: {type: cloudify.nodes.Rooot}\n  b:\n    type: cloudify.nodes.Root\n    \
                    propertys: {x: {get_inptu: y}}\n";
        std::fs::write(&file, text).unwrap();
        let diagnostics = read(&file, &[]).unwrap_err();
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(diagnostics.0.len(), 2, "{diagnostics}");
        let shown: String = diagnostics
            .0
            .iter()
            .map(|fault| rendered(&file, "error", fault))
            .collect();
        assert!(
            shown.contains("4 |   a: {type: cloudify.nodes.Rooot}\n  |             ^^^^^^^^^^^^^^^^^^^^\n"),
            "{shown}"
        );
        assert!(shown.contains("help: did you mean 'cloudify.nodes.Root'?"), "{shown}");
        assert!(shown.contains("help: did you mean 'properties'?"), "{shown}");
    }
}
