//! Packages the test plugin as a wagon, the form in which users receive plugins.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::python::find_wagon;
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
    let create = || {
        run(Command::new(python_program("cloudify-7.0.5", "wagon"))
            .arg("create")
            .arg(&source))
    };
    match std::env::var_os("CONCLAVE_TEST_RUN_DIR") {
        Some(run_dir) => create_once(&Path::new(&run_dir).join(format!("wagon-{version}")), dir, create),
        None => create(),
    }
    (
        find_wagon(dir).expect("no wagon was created"),
        source.join("plugin.yaml"),
    )
}

/// Puts a wagon into `dir`. Creating one takes seconds, so the first test of a run leaves a copy in `cache`.
fn create_once(cache: &Path, dir: &Path, create: impl FnOnce()) {
    std::fs::create_dir_all(cache).expect("failed to create the cache of wagons");
    let lock = std::fs::File::open(cache).expect("failed to open the cache of wagons");
    lock.lock().expect("failed to lock the cache of wagons");
    if find_wagon(cache).is_some() {
        copy_wagon(cache, dir);
    } else {
        create();
        copy_wagon(dir, cache);
    }
}

fn copy_wagon(from: &Path, to: &Path) {
    let wagon = find_wagon(from).expect("no wagon was created");
    let copy = to.join(wagon.file_name().expect("a wagon has a name"));
    std::fs::copy(&wagon, copy).expect("failed to copy the wagon");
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
