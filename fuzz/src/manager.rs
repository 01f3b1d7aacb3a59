//! What the fuzzer checks for the manager's parsers. The test `api::parsers` runs the same checks with fixed seeds.

use std::path::Path;

use conclave_archive::{Limits, pack_tar_gz, unpack};
use conclave_operations::{CtxModel, NodeWithInstance, OperationCall, OperationContext, Subject, parse_ctx_request};
use conclave_plugins::UploadJob;
use serde_json::json;

/// The `package.json` of a valid wagon.
pub const PACKAGE: &str = r#"{"package_name": "tools", "package_version": "1", "archive_name": "t.wgn", "wheels": []}"#;

/// Unpacking leaves files only inside its directory, and none after an error. Returns whether the input is valid.
pub fn archive(input: &[u8]) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("archive");
    std::fs::write(&file, input).unwrap();
    let into = dir.path().join("unpacked");
    let limits = Limits {
        entries: 100,
        bytes: 4 << 20,
        reserve: 0,
    };
    let is_valid = unpack(&file, &into, &limits).is_ok();
    assert_eq!(dir.path().read_dir().unwrap().count(), 1 + usize::from(is_valid));
    if is_valid {
        assert_links_stay_inside(&into, &into.canonicalize().unwrap());
    }
    is_valid
}

fn assert_links_stay_inside(dir: &Path, root: &Path) {
    for entry in dir.read_dir().unwrap().map(Result::unwrap) {
        if let Ok(target) = entry.path().canonicalize() {
            assert!(target.starts_with(root), "{} leads outside", entry.path().display());
        }
        if entry.file_type().unwrap().is_dir() {
            assert_links_stay_inside(&entry.path(), root);
        }
    }
}

/// Returns the upload of a wagon and its `plugin.yaml`.
pub fn plugin_archive(package: &[u8], yaml: &[u8]) -> Vec<u8> {
    let wagon = tempfile::tempdir().unwrap();
    std::fs::write(wagon.path().join("package.json"), package).unwrap();
    let upload = tempfile::tempdir().unwrap();
    std::fs::write(upload.path().join("t.wgn"), pack_tar_gz(wagon.path(), "tools").unwrap()).unwrap();
    std::fs::write(upload.path().join("plugin.yaml"), yaml).unwrap();
    pack_tar_gz(upload.path(), "plugin").unwrap()
}

/// The first line is a wagon's `package.json`, and the rest is its YAML. A plugin's files stay in the work directory.
pub fn wagon(input: &[u8]) -> bool {
    let (package, yaml) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len()));
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("upload");
    std::fs::write(&source, plugin_archive(package, yaml)).unwrap();
    let work = dir.path().join("work");
    std::fs::create_dir(&work).unwrap();
    let Ok(plugins) = (UploadJob {
        source,
        work: work.clone(),
    })
    .read() else {
        return false;
    };
    for plugin in plugins {
        let wagon = plugin.dir.join(&plugin.package.archive_name).canonicalize().unwrap();
        assert!(wagon.starts_with(work.canonicalize().unwrap()));
    }
    true
}

/// Each line is a request of one script. The runtime properties that it leaves can be stored.
pub fn ctx(input: &[u8]) -> bool {
    let context = json!({"task_name": "script_runner.tasks.run", "tenant": {"name": "tenant"}});
    let instance = NodeWithInstance {
        node: Default::default(),
        instance: Default::default(),
    };
    let mut model = CtxModel::new(OperationCall {
        context: OperationContext::parse(&context).unwrap(),
        inputs: Default::default(),
        subject: Subject::NodeInstance(Box::new(instance)),
        plugin: Default::default(),
        token: Default::default(),
    });
    for arguments in input.split(|byte| *byte == b'\n').flat_map(parse_ctx_request) {
        model.handle(&arguments);
    }
    let changed = model.dirty();
    for dirty in &changed {
        serde_json::from_str::<serde_json::Value>(&json!(dirty.runtime_properties).to_string()).unwrap();
    }
    !changed.is_empty()
}
