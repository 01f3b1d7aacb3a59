//! Packages the test plugin as a wagon, the form in which users receive plugins.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Cfy, package_dir, python_program};

/// The plugin's default version.
const VERSION: &str = "1.0.0";

/// Creates a directory and packages the given version of the plugin in it, using the `wagon` tool. Returns the paths of
/// the wagon and its `plugin.yaml`.
///
/// # Panics
/// If packaging fails.
#[must_use]
pub fn pack_plugin(dir: &Path, version: &str) -> (PathBuf, PathBuf) {
    std::fs::create_dir(dir).expect("failed to create the plugin's directory");
    let run = |command: &mut Command| {
        let output = command.current_dir(dir).output().expect("failed to start the command");
        let messages = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{command:?}: {messages}");
    };
    let plugin = package_dir().join("plugins/test-plugin");
    // Packaging writes to the source directory, so it runs on a copy.
    run(Command::new("cp").arg("-R").arg(&plugin).arg("source"));
    let source = dir.join("source");
    for file in ["setup.py", "plugin.yaml"].map(|name| source.join(name)) {
        let text = std::fs::read_to_string(&file).expect("failed to read a plugin file");
        std::fs::write(&file, text.replace(VERSION, version)).expect("failed to update the copy of a plugin file");
    }
    let wagon = python_program("cloudify-7.0.5", "wagon");
    run(Command::new(wagon).arg("create").arg(&source));
    let mut packed = std::fs::read_dir(dir)
        .expect("failed to list the plugin's directory")
        .flatten();
    let wagon = packed.find(|entry| entry.path().extension().is_some_and(|extension| extension == "wgn"));
    (wagon.expect("no wagon was created").path(), source.join("plugin.yaml"))
}

impl Cfy {
    /// Packages the plugin and uploads it.
    ///
    /// # Panics
    /// If either step fails.
    pub fn upload_plugin(&self, dir: &Path) {
        let (wagon, yaml) = pack_plugin(dir, VERSION);
        let text = |path: &Path| path.to_string_lossy().into_owned();
        self.assert_output(
            &["plugins", "upload", &text(&wagon), "-y", &text(&yaml)],
            &["Plugin uploaded"],
        );
    }
}
