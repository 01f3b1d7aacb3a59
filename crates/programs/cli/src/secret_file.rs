//! Reads a token or a password from a file, where other accounts cannot see it as they can an argument.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use conclave_types::Credential;

/// Returns the file's only line, without its byte order mark and line ending.
pub(crate) fn read(path: &Path) -> Result<Credential> {
    let content = std::fs::File::open(path).and_then(conclave_settings::read_file);
    let text = content.and_then(conclave_yaml::decode);
    let text = text.with_context(|| format!("failed to read {}", path.display()))?;
    let line = text.trim_end_matches(['\r', '\n']);
    ensure!(!line.is_empty(), "{} is empty", path.display());
    ensure!(
        !line.contains(['\r', '\n']),
        "{} has more than one line",
        path.display()
    );
    Ok(line.into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn secret_file_has_one_line_in_any_usual_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |content: &[u8]| {
            std::fs::write(file.path(), content).unwrap();
            super::read(file.path()).map_err(|error| error.to_string())
        };
        let wide: Vec<u8> = "\u{feff}a b\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [b"a b".as_slice(), b"a b\n\n", b"\xef\xbb\xbfa b\r\n", &wide] {
            assert_eq!(read(content).unwrap().expose(), "a b");
        }
        assert!(read(b"\n").unwrap_err().contains("is empty"));
        assert!(read(b"a\nb\n").unwrap_err().contains("more than one line"));
    }
}
