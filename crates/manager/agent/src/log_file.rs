//! Log files of bounded size.

use std::io::{self, Write};
use std::path::Path;

/// Appends to a file. One of `bytes` or more becomes `<name>.1` first; `history` of those are kept.
pub(crate) fn append(path: &Path, text: &str, bytes: u64, history: u16) -> io::Result<()> {
    match std::fs::metadata(path) {
        Ok(facts) if facts.len() < bytes => {}
        Ok(_) if history == 0 => std::fs::remove_file(path)?,
        Ok(_) => {
            let older = |number: u16| path.with_added_extension(number.to_string());
            for number in (1..history).rev().filter(|number| older(*number).exists()) {
                std::fs::rename(older(number), older(number + 1))?;
            }
            std::fs::rename(path, older(1))?;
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
    fn the_oldest_lines_go() {
        let folder = tempfile::tempdir().unwrap();
        for text in ["a", "b", "c", "d", "e", "f", "g"] {
            super::append(&folder.path().join("logs/d.log"), text, 2, 2).unwrap();
        }
        let read = |name| std::fs::read_to_string(folder.path().join("logs").join(name)).unwrap_or_default();
        assert_eq!(
            ["d.log", "d.log.1", "d.log.2", "d.log.3"].map(read),
            ["g", "ef", "cd", ""]
        );
    }
}
