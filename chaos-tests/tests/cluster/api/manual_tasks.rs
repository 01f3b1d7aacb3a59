//! Runs the commands in the `console` blocks of two pages as they are written, and checks the output that they show.
//!
//! Each line of the shown output must be in the real output, and `...` stands for any text. A command is split at its
//! spaces, so it cannot use quotes or other features of a shell.

use std::fs::read_to_string;
use std::path::Path;
use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster, program};

use super::manual_blueprints::{code_blocks, docs_dir, files_below};

/// A command must fail if its shown output contains this text, and must succeed otherwise.
const SERVER_ERROR: &str = "An error occurred on the server";

struct Step {
    command: String,
    shown_lines: Vec<String>,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in code_blocks(page) {
        if block.language != "console" {
            continue;
        }
        for line in block.text.lines() {
            if let Some(command) = line.strip_prefix("$ ") {
                steps.push(Step {
                    command: command.to_owned(),
                    shown_lines: Vec::new(),
                });
            } else {
                let step = steps.last_mut().expect("a console block must start with a command");
                step.shown_lines.push(line.to_owned());
            }
        }
    }
    steps
}

fn with_single_spaces(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ")
}

fn line_matches(shown: &str, actual: &str) -> bool {
    let shown = with_single_spaces(shown);
    let actual = with_single_spaces(actual);
    let mut rest = actual.as_str();
    for piece in shown.split("...") {
        let Some((_, after)) = rest.split_once(piece) else {
            return false;
        };
        rest = after;
    }
    true
}

/// Returns whether the command succeeded, and its output.
fn run_conclave(dir: &Path, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(program());
    let output = command.args(arguments).current_dir(dir).output().unwrap();
    let bytes = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&bytes).into_owned())
}

/// Follows a page as the administrator of a new cluster.
async fn follow(page: &str) {
    let test = TestCluster::in_process(1).await;
    let cfy = Cfy::admin(&test, "reader", 1);
    // `cfy` runs in its home directory, which takes the place of the repository.
    let home = test.dir().join("reader");
    std::os::unix::fs::symlink(docs_dir(), home.join("docs")).unwrap();
    let admin = test.cluster.admin();

    let steps = steps(page);
    assert!(steps.len() >= 10, "commands were missed");
    for step in steps {
        let command = step.command.replace("PASSWORD", admin.password.expose());
        let words: Vec<&str> = command.split_whitespace().collect();
        let (has_succeeded, output) = match words.as_slice() {
            ["cfy", arguments @ ..] => cfy.run(arguments),
            ["conclave", arguments @ ..] => run_conclave(&home, arguments),
            _ => panic!("this test cannot run `{command}`"),
        };
        let shows_error = step.shown_lines.iter().any(|line| line.contains(SERVER_ERROR));
        assert_eq!(has_succeeded, !shows_error, "wrong status of `{command}`:\n{output}");
        for shown in &step.shown_lines {
            let is_printed = output.lines().any(|actual| line_matches(shown, actual));
            assert!(is_printed, "`{command}` did not print `{shown}`:\n{output}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sharing_a_cluster_works_as_written() {
    let page = read_to_string(docs_dir().join("security/tenants.md")).unwrap();
    follow(&page).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writing_a_blueprint_works_as_written() {
    let page = read_to_string(docs_dir().join("applications/blueprints.md")).unwrap();
    for file in files_below(&docs_dir().join("examples/web-service")) {
        let text = read_to_string(&file).unwrap();
        assert!(page.contains(&text), "the page differs from {}", file.display());
    }
    follow(&page).await;
}
