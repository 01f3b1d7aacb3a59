//! Parses `--inputs` in all forms that `cfy` accepts: YAML or JSON files, directories of such files, inline YAML or
//! JSON, and `key=value;key=value`.

use std::path::Path;

use conclave_blueprint::{Map, Value};
use serde_json::Value as Json;

/// An error in the inputs, with its position.
#[derive(Debug)]
pub(crate) struct InputsError {
    pub(crate) message: String,
    pub(crate) line: usize,
    pub(crate) column: usize,
}

impl InputsError {
    fn new(message: String) -> Self {
        Self {
            message,
            line: 0,
            column: 0,
        }
    }
}

/// Reads and merges all arguments. If a name occurs more than once, the last value wins.
pub(crate) fn read(arguments: &[String]) -> Result<Map, InputsError> {
    let mut inputs = Map::new();
    for argument in arguments {
        let path = Path::new(argument);
        if path.is_dir() {
            let failed = |error| InputsError::new(format!("{argument} cannot be read: {error}"));
            let entries = std::fs::read_dir(path).map_err(failed)?;
            let mut files = entries
                .map(|entry| entry.map(|entry| entry.path()))
                .collect::<Result<Vec<_>, _>>()
                .map_err(failed)?;
            files.retain(|file| file.is_file());
            files.sort();
            for file in files {
                merge(&mut inputs, from_file(&file)?);
            }
        } else if path.is_file() {
            merge(&mut inputs, from_file(path)?);
        } else if let Some(pairs) = pairs(argument) {
            inputs.extend(pairs);
        } else if argument.contains([':', '{']) && !argument.ends_with(".yaml") && !argument.ends_with(".json") {
            merge(&mut inputs, from_text(argument, "--inputs")?);
        } else {
            return Err(InputsError::new(format!(
                "{argument} is not a file, a key=value list, or inline YAML or JSON"
            )));
        }
    }
    Ok(inputs)
}

fn merge(values: &mut Map, more: Map) {
    for (name, value) in more.iter() {
        values.insert(name.clone(), value.clone());
    }
}

fn from_file(file: &Path) -> Result<Map, InputsError> {
    let text = std::fs::read(file).and_then(conclave_yaml::decode);
    let text = text.map_err(|error| InputsError::new(format!("{} cannot be read: {error}", file.display())))?;
    from_text(&text, &file.display().to_string())
}

fn from_text(text: &str, name: &str) -> Result<Map, InputsError> {
    // JSON is tried first, because it may be indented with tabs, which YAML does not allow.
    let value = match serde_json::from_str::<Json>(text) {
        Ok(json) => Value::from(json),
        Err(json_error) => match conclave_yaml::parse(text, &conclave_yaml::Limits::default()) {
            Ok(node) => Value::from(&node),
            Err(_) if text.trim_start().starts_with(['{', '[']) => {
                return Err(InputsError {
                    message: format!("{name} is not valid JSON: {json_error}"),
                    line: json_error.line(),
                    column: json_error.column(),
                });
            }
            Err(error) => {
                return Err(InputsError {
                    message: format!("{name} is not valid YAML: {}", error.message),
                    line: error.position.line as usize,
                    column: error.position.column.into(),
                });
            }
        },
    };
    match value {
        Value::Map(values) => Ok(values),
        Value::Null => Ok(Map::new()),
        _ => Err(InputsError::new(format!(
            "{name} must be a mapping of input names to values"
        ))),
    }
}

/// Parses `key=value;key=value`. Returns `None` if the text has another form.
fn pairs(text: &str) -> Option<Vec<(String, String)>> {
    let parts = text.split(';').map(str::trim).filter(|part| !part.is_empty());
    let pair = |part: &str| {
        let (name, value) = part.split_once('=')?;
        let name = name.trim();
        let is_name = !name.is_empty() && !name.contains(['{', '"', '\'', ':', '\n']);
        is_name.then(|| (name.to_owned(), value.trim().to_owned()))
    };
    parts
        .map(pair)
        .collect::<Option<Vec<_>>>()
        .filter(|pairs| !pairs.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn values(arguments: &[&str]) -> Result<Json, String> {
        let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let inputs = read(&arguments).map_err(|error| error.message)?;
        Ok(Value::from(inputs).to_json())
    }

    #[test]
    fn inputs_are_read_in_every_form() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &[u8]| {
            let file = dir.path().join(name);
            std::fs::write(&file, text).unwrap();
            file.display().to_string()
        };
        let wide: Vec<u8> = "\u{feff}soil: lehm für Rosen\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        let yaml = write("a.yaml", &wide);
        let tabs = write("b.json", b"\xef\xbb\xbf{\n\t\"depth\": 3\n}");
        assert_eq!(
            values(&[&yaml, &tabs, "depth=4; place=a=b", "{wet: no}"]).unwrap(),
            json!({"soil": "lehm für Rosen", "depth": "4", "place": "a=b", "wet": false})
        );
        let all = dir.path().display().to_string();
        assert_eq!(values(&[&all]).unwrap(), json!({"soil": "lehm für Rosen", "depth": 3}));
        assert_eq!(values(&[r#"{"depth": 5}"#]).unwrap(), json!({"depth": 5}));
        let list = write("c.yaml", b"- 1\n");
        for (invalid, expected) in [
            ("nothing.yaml", "is not a file"),
            ("[1]", "is not a file"),
            (&list, "must be a mapping"),
            ("{a: ", "is not valid JSON"),
        ] {
            let text = values(&[invalid]).unwrap_err();
            assert!(text.contains(expected), "{invalid}: {text}");
        }
    }
}
