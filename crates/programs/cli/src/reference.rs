//! Generates docs/reference/cli.md from the help texts. `CONCLAVE_WRITE=1` updates the page.

use std::path::PathBuf;

use clap::{Command, CommandFactory};

const INTRODUCTION: &str = "# Command line reference

<!-- Generated from the help texts by `CONCLAVE_WRITE=1 deploy/test --only reference`. -->

Commands that take `--config` act on the node on this machine, and must run as root or as the manager's account. \
The exit code
is 0 on success, 1 on failure, and 2 for incorrect usage. Errors go to standard error.
";

/// Appends a section for each subcommand that has no subcommands of its own.
fn describe(parent: &mut Command, path: &str, page: &mut String) {
    let visible = |command: &&mut Command| !command.is_hide_set() && command.get_name() != "help";
    for command in parent.get_subcommands_mut().filter(visible) {
        let path = format!("{path} {}", command.get_name());
        if command.has_subcommands() {
            describe(command, &path, page);
            continue;
        }
        // Help shows the current values of environment variables, which must not end up on the page.
        let mut command = command.clone().mut_args(|argument| argument.hide_env_values(true));
        if let Some(long) = command.get_long_about().cloned() {
            command = command.about(long);
        }
        let help = command.render_help().to_string();
        let help = help.replace(" (see more with '--help')", "");
        let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
        *page += &format!("\n## {path}\n\n```text\n{}\n```\n", lines.join("\n"));
    }
}

#[test]
fn cli_reference_is_up_to_date() {
    let mut command = crate::Arguments::command();
    command.build();
    let mut page = INTRODUCTION.to_owned();
    describe(&mut command, "conclave", &mut page);
    let path = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../../docs/reference/cli.md");
    if std::env::var_os("CONCLAVE_WRITE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let stored = std::fs::read_to_string(&path).unwrap();
    assert!(
        stored == page,
        "{} is out of date; rerun with CONCLAVE_WRITE=1",
        path.display()
    );
}
