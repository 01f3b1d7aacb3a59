//! Finds the Python interpreters on this machine.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_types::Package;
use futures::future::join_all;

use crate::interpreter_selection::{Interpreter, Version, select_interpreter};
use crate::program::{ProgramError, ProgramRunner};

const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const PROBE_SCRIPT: &str = include_str!("python/probe_interpreter.py");

/// Returns one interpreter per version that the sandboxed account can run. Configured interpreters take precedence,
/// followed by those on `PATH` in order.
pub(crate) async fn find(configured: &[PathBuf], runner: &ProgramRunner) -> Vec<Interpreter> {
    probe_all(candidates(configured), runner).await
}

/// Returns the first interpreter of each version that the sandboxed account can run.
pub(crate) async fn probe_all(paths: Vec<PathBuf>, runner: &ProgramRunner) -> Vec<Interpreter> {
    let probed = join_all(paths.into_iter().map(|path| probe(path, runner))).await;
    let mut versions = HashSet::new();
    let usable = probed.into_iter().flatten();
    usable
        .filter(|interpreter| versions.insert(interpreter.version))
        .collect()
}

/// Returns a function that explains why this account's interpreters cannot install a package. This function blocks.
pub fn python_check(configured: &[PathBuf]) -> impl Fn(&Package) -> Result<(), String> + use<> {
    let probe = |path: PathBuf| {
        let output = std::process::Command::new(&path)
            .args(["-c", PROBE_SCRIPT])
            .output()
            .ok()?;
        parse_probe(path, &String::from_utf8_lossy(&output.stdout))
    };
    let available: Vec<Interpreter> = candidates(configured).into_iter().filter_map(probe).collect();
    move |package| select_interpreter(package, &available).map(drop)
}

pub(crate) fn candidates(configured: &[PathBuf]) -> Vec<PathBuf> {
    candidates_on(&std::env::var_os("PATH").unwrap_or_default(), configured)
}

/// Links to one interpreter are all returned, because the account may be unable to reach some of them.
fn candidates_on(path: &OsStr, configured: &[PathBuf]) -> Vec<PathBuf> {
    let mut seen = HashSet::new();
    // `/bin` and `/usr/bin` are the same directory on many machines.
    let is_new = |dir: &PathBuf| dir.canonicalize().is_ok_and(|real| seen.insert(real));
    let dirs = std::env::split_paths(path).filter(is_new);
    let on_path = dirs.flat_map(|dir| python_executables(&dir));
    configured.iter().cloned().chain(on_path).collect()
}

/// Queries an interpreter's version and architecture. Returns `None` if the account cannot run it.
pub(crate) async fn probe(path: PathBuf, runner: &ProgramRunner) -> Option<Interpreter> {
    let output = runner
        .run(&path, ["-c", PROBE_SCRIPT], None, PROBE_TIMEOUT)
        .await
        .ok()?;
    parse_probe(path, &output)
}

/// Queries the version of an environment's interpreter, without running any of the environment's code.
pub(crate) async fn version(python: &Path, runner: &ProgramRunner) -> Result<Version, ProgramError> {
    let arguments = ["-I", "-S", "-c", PROBE_SCRIPT];
    let output = runner.run(python, arguments, None, PROBE_TIMEOUT).await?;
    let last_line = output.lines().next_back().unwrap_or_default();
    let unexpected = || ProgramError::Start {
        program: python.to_owned(),
        source: std::io::Error::other(format!("unexpected output {output:?}")),
    };
    let interpreter = parse_probe(python.to_owned(), last_line).ok_or_else(unexpected)?;
    Ok(interpreter.version)
}

fn parse_probe(path: PathBuf, output: &str) -> Option<Interpreter> {
    let (major, minor, machine): (u32, u32, String) = serde_json::from_str(output).ok()?;
    Some(Interpreter {
        path,
        version: Version(major, minor),
        machine,
    })
}

/// Returns the files named `python3` or `python3.<minor>` in a directory.
fn python_executables(dir: &Path) -> Vec<PathBuf> {
    let is_python = |name: &str| {
        let minor = name
            .strip_prefix("python3")
            .map(|rest| rest.strip_prefix('.').unwrap_or(rest));
        minor.is_some_and(|minor| minor.bytes().all(|digit| digit.is_ascii_digit()))
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .filter(|entry| entry.file_name().to_str().is_some_and(is_python))
        .map(|entry| entry.path())
        .collect();
    // An environment that links to `python3` breaks when a system upgrade points that name at another version.
    found.sort_by_key(|path| (path.ends_with("python3"), path.clone()));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_virtualenv_on_the_path_does_not_hide_its_interpreter() {
        let root = tempfile::tempdir().unwrap();
        let [venv, system] = ["venv", "system"].map(|name| root.path().join(name));
        std::fs::create_dir(&venv).unwrap();
        std::fs::create_dir(&system).unwrap();
        std::fs::write(system.join("python3"), "").unwrap();
        std::os::unix::fs::symlink(system.join("python3"), venv.join("python3")).unwrap();
        let path = std::env::join_paths([&venv, &system, &system]).unwrap();
        assert_eq!(
            candidates_on(&path, &[]),
            [venv.join("python3"), system.join("python3")]
        );
    }
}
