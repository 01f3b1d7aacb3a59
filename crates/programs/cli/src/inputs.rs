//! Values of inputs as people give them, in all forms that `cfy` takes: files of YAML or JSON, folders of them, such a text itself, and
//! `key=value;key=value`.

use std::path::Path;

use conclave_blueprint::{Map, Value};
use serde_json::Value as Json;

/// All that was given.
#[derive(Debug, Default)]
pub(crate) struct Inputs {
    pub(crate) values: Map,
    /// Whether some came as mere texts, which stand for the numbers and truth values that are declared.
    pub(crate) are_texts: bool,
}

/// What can't be read, and where.
#[derive(Debug)]
pub(crate) struct Wrong {
    pub(crate) message: String,
    pub(crate) line: usize,
    pub(crate) column: usize,
}

impl Wrong {
    fn new(message: String) -> Self {
        Self {
            message,
            line: 0,
            column: 0,
        }
    }
}

/// Reads all of them. Of values of one name the last one counts.
pub(crate) fn read(given: &[String]) -> Result<Inputs, Wrong> {
    let mut inputs = Inputs::default();
    for one in given {
        let path = Path::new(one);
        if path.is_dir() {
            let failed = |error| Wrong::new(format!("{one} cannot be read: {error}"));
            let entries = std::fs::read_dir(path).map_err(failed)?;
            let mut files = entries
                .map(|entry| entry.map(|entry| entry.path()))
                .collect::<Result<Vec<_>, _>>()
                .map_err(failed)?;
            files.retain(|file| file.is_file());
            files.sort();
            for file in files {
                add(&mut inputs.values, from_file(&file)?);
            }
        } else if path.is_file() {
            add(&mut inputs.values, from_file(path)?);
        } else if let Some(pairs) = pairs(one) {
            inputs.are_texts = true;
            inputs.values.extend(pairs);
        } else if one.contains([':', '{']) && !one.ends_with(".yaml") && !one.ends_with(".json") {
            add(&mut inputs.values, from_text(one, "--inputs")?);
        } else {
            return Err(Wrong::new(format!(
                "{one} is not a file, a key=value list, or inline YAML or JSON"
            )));
        }
    }
    Ok(inputs)
}

fn add(values: &mut Map, more: Map) {
    for (name, value) in more.iter() {
        values.insert(name.clone(), value.clone());
    }
}

fn from_file(file: &Path) -> Result<Map, Wrong> {
    let text = std::fs::read(file).and_then(conclave_yaml::decode);
    let text = text.map_err(|error| Wrong::new(format!("{} cannot be read: {error}", file.display())))?;
    from_text(&text, &file.display().to_string())
}

fn from_text(text: &str, name: &str) -> Result<Map, Wrong> {
    // JSON may be indented with tabs, which YAML does not take.
    let value = match serde_json::from_str::<Json>(text) {
        Ok(json) => Value::from(json),
        Err(in_json) => match conclave_yaml::parse(text, &conclave_yaml::Limits::default()) {
            Ok(node) => Value::from(&node),
            Err(_) if text.trim_start().starts_with(['{', '[']) => {
                return Err(Wrong {
                    message: format!("{name} is not valid JSON: {in_json}"),
                    line: in_json.line(),
                    column: in_json.column(),
                });
            }
            Err(error) => {
                return Err(Wrong {
                    message: format!("{name} is not valid YAML: {}", error.message),
                    line: error.place.line as usize,
                    column: error.place.column.into(),
                });
            }
        },
    };
    match value {
        Value::Map(values) => Ok(values),
        Value::Null => Ok(Map::new()),
        _ => Err(Wrong::new(format!("{name} must be a mapping of input names to values"))),
    }
}

/// `key=value;key=value`; none for what is no such text.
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

    fn values(given: &[&str]) -> Result<Json, String> {
        let given: Vec<String> = given.iter().map(|one| (*one).to_owned()).collect();
        let inputs = read(&given).map_err(|wrong| wrong.message)?;
        Ok(Value::from(inputs.values).to_json())
    }

    #[test]
    fn inputs_are_read_in_every_form() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &[u8]| {
            let file = folder.path().join(name);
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
        let all = folder.path().display().to_string();
        assert_eq!(values(&[&all]).unwrap(), json!({"soil": "lehm für Rosen", "depth": 3}));
        assert_eq!(values(&[r#"{"depth": 5}"#]).unwrap(), json!({"depth": 5}));
        let list = write("c.yaml", b"- 1\n");
        for (wrong, said) in [
            ("nothing.yaml", "is not a file"),
            ("[1]", "is not a file"),
            (&list, "must be a mapping"),
            ("{a: ", "is not valid JSON"),
        ] {
            let text = values(&[wrong]).unwrap_err();
            assert!(text.contains(said), "{wrong}: {text}");
        }
    }
}
