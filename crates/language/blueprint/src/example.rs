//! The example blueprint, embedded in the binary as a starting point for new users.

macro_rules! example {
    ($($file:literal),* $(,)?) => {
        &[$(($file, include_str!(concat!("../../../../docs/examples/hello-world/", $file)))),*]
    };
}

/// The files of the "hello world" example, as paths and contents.
pub const EXAMPLE: &[(&str, &str)] = example![
    "blueprint.yaml",
    "scripts/folder_create.sh",
    "scripts/folder_delete.sh",
    "scripts/page_create.sh",
    "scripts/page_start.sh",
    "scripts/page_stop.sh",
    "scripts/place.sh",
];

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_example_file_is_embedded() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/examples/hello-world");
        let mut found: Vec<String> = ["", "scripts"]
            .iter()
            .flat_map(|dir| std::fs::read_dir(source.join(dir)).unwrap())
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.is_file())
            .map(|path| path.strip_prefix(&source).unwrap().display().to_string())
            .collect();
        found.sort();
        let embedded: Vec<&str> = EXAMPLE.iter().map(|(name, _)| *name).collect();
        assert_eq!(found, embedded);
    }
}
