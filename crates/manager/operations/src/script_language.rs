//! Detects whether a script is Python and whether it uses Cloudify's library. Does no I/O.

use serde_json::{Map, Value};

/// Returns whether a script mentions Cloudify's library, as in `from cloudify import ctx`.
pub(crate) fn mentions_cloudify(script: &[u8]) -> bool {
    script.windows(b"cloudify".len()).any(|part| part == b"cloudify")
}

/// Returns whether the script is Python, based on `process.eval_python`, the file extension or the inline source.
pub(crate) fn is_python(inputs: &Map<String, Value>) -> bool {
    let process = inputs.get("process");
    if let Some(eval_python) = process
        .and_then(|process| process.get("eval_python"))
        .and_then(Value::as_bool)
    {
        return eval_python;
    }
    let text = |name: &str| inputs.get(name).and_then(Value::as_str);
    match (text("script_path"), text("script_source")) {
        (Some(path), _) => path.to_lowercase().ends_with(".py"),
        (None, Some(source)) => looks_like_python(source),
        (None, None) => false,
    }
}

/// Guesses whether inline source is Python. Cloudify checks whether Python can parse it, which also classifies `ls` as
/// Python. This function inspects the first line of code instead: either its `#!`, or syntax that a shell script would
/// not use.
pub(crate) fn looks_like_python(source: &str) -> bool {
    if let Some(interpreter) = source.trim_start().strip_prefix("#!") {
        return interpreter.lines().next().is_some_and(|line| line.contains("python"));
    }
    let mut lines = source.lines().map(str::trim);
    let Some(line) = lines.find(|line| !line.is_empty() && !line.starts_with('#')) else {
        return false;
    };
    let word = line.split([' ', '(', '.', ':']).next().unwrap_or_default();
    match word {
        "import" | "def" | "class" | "raise" | "async" => true,
        "from" => line.contains(" import "),
        "if" | "for" | "while" | "with" | "try" => line.ends_with(':'),
        _ if line.starts_with("\"\"\"") || line.starts_with('@') => true,
        _ => calls_or_assigns(line),
    }
}

/// Returns whether a line has the form `f(…)` or `x = …`. The shell forms `f() {`, `x=…` and `x=$(…)` do not match.
fn calls_or_assigns(line: &str) -> bool {
    let (name, rest) = line.split_at(line.find(['(', '=']).unwrap_or(line.len()));
    let calls = rest.starts_with('(') && !rest.starts_with("()") && !name.ends_with(' ');
    let assigns = rest.starts_with("= ") && name.ends_with(' ');
    is_name(name.trim_end()) && (calls || assigns)
}

fn is_name(text: &str) -> bool {
    let mut chars = text.chars();
    chars.next().is_some_and(|c| c.is_alphabetic() || c == '_')
        && chars.all(|c| c.is_alphanumeric() || "_.[]'\"".contains(c))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn eval_python_overrides_file_extension() {
        let is_python = |inputs: Value| is_python(inputs.as_object().unwrap());
        assert!(is_python(json!({"script_path": "scripts/A.PY"})));
        assert!(!is_python(json!({"script_path": "scripts/a.sh"})));
        assert!(!is_python(
            json!({"script_path": "a.py", "process": {"eval_python": false}})
        ));
        assert!(is_python(
            json!({"script_path": "a.txt", "process": {"eval_python": true}})
        ));
        assert!(!is_python(json!({})));
    }

    #[test]
    fn inline_python_is_recognised() {
        for python in [
            "#!/usr/bin/env python3\nls",
            "\n  from cloudify import ctx\n  ctx.logger.info('x')",
            "# a comment\nimport os",
            "ctx.logger.info('hello')",
            "ctx.instance.runtime_properties['a'] = 1",
            "x = 1",
            "print(5)",
            "for a in (1, 2):\n  print(a)",
        ] {
            assert!(looks_like_python(python), "{python}");
        }
        for shell in [
            "#!/bin/bash\nimport os",
            "ctx logger info 'hello'",
            "ctx instance runtime-properties a \"b = c\"",
            "echo hello > file",
            "x=1",
            "ls",
            "set -e\nimport x",
            "f() {\n  true\n}\nf",
            "f()\n{\n  true\n}",
            "if true; then ls; fi",
            "for a in 1 2; do echo $a; done",
            "[ -e x ] && ls",
            "(cd x; ls)",
            "x=$(date)",
            "",
        ] {
            assert!(!looks_like_python(shell), "{shell}");
        }
    }
}
