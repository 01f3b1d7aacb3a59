//! Log files with size-based rotation.

use std::io::{self, Write};
use std::path::Path;

/// Appends to a log file. A file of `max_bytes` or more is first rotated to `<name>.1`, and at most `max_history`
/// rotated files are kept.
pub(crate) fn append(path: &Path, text: &str, max_bytes: u64, max_history: u16) -> io::Result<()> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.len() < max_bytes => {}
        Ok(_) if max_history == 0 => std::fs::remove_file(path)?,
        Ok(_) => {
            let rotated_path = |number: u16| path.with_added_extension(number.to_string());
            for number in (1..max_history).rev().filter(|number| rotated_path(*number).exists()) {
                std::fs::rename(rotated_path(number), rotated_path(number + 1))?;
            }
            std::fs::rename(path, rotated_path(1))?;
        }
        Err(_missing) => path.parent().map_or(Ok(()), std::fs::create_dir_all)?,
    }
    std::fs::File::options()
        .create(true)
        .append(true)
        .open(path)?
        .write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    #[test]
    fn rotation_drops_the_oldest_lines() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["a", "b", "c", "d", "e", "f", "g"] {
            super::append(&dir.path().join("logs/d.log"), text, 2, 2).unwrap();
        }
        let read = |name| std::fs::read_to_string(dir.path().join("logs").join(name)).unwrap_or_default();
        assert_eq!(
            ["d.log", "d.log.1", "d.log.2", "d.log.3"].map(read),
            ["g", "ef", "cd", ""]
        );
    }
}
