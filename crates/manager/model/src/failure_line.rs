//! Finds the line in a failed operation's output that explains the failure.

use crate::without_escape_codes;

const MAX_CHARACTERS: usize = 300;

/// Returns the line of an operation's error that explains it.
pub fn error_cause(message: &str) -> String {
    let message = without_escape_codes(message);
    let cause = match message.split_once(", exit_code: ") {
        Some((_, rest)) => process_cause(rest.strip_suffix('`').unwrap_or(rest)),
        None => exception_cause(&message),
    };
    cause.chars().take(MAX_CHARACTERS).collect()
}

/// Reads `CODE, stdout: TEXT, stderr: TEXT`.
fn process_cause(report: &str) -> String {
    let code = report.split(',').next().unwrap_or_default();
    let (before_stderr, stderr) = report.rsplit_once(", stderr: ").unwrap_or((report, ""));
    let (_, stdout) = before_stderr.split_once(", stdout: ").unwrap_or_default();
    match explaining_line(&content_lines(stdout), &content_lines(stderr)) {
        Some(line) => format!(
            "{} (exit code {code})",
            ansible_message(line).unwrap_or_else(|| line.to_owned())
        ),
        None => format!("exit code {code}"),
    }
}

/// Reads ``CLASS `TEXT` ``, or any other text.
fn exception_cause(message: &str) -> String {
    let with_class = message
        .split_once(" `")
        .filter(|(class, _)| !class.contains(char::is_whitespace));
    let lines = content_lines(with_class.map_or(message, |(_, text)| text));
    let line = lines.iter().find(|line| reports_error(line)).or(lines.first());
    let line = line.copied().unwrap_or_default();
    if with_class.is_some() {
        line.trim_end_matches('`')
    } else {
        line
    }
    .to_owned()
}

/// A program usually explains its failure at the end of standard error. Ansible does it on standard output, and prints
/// only warnings on standard error.
fn explaining_line<'a>(stdout: &[&'a str], stderr: &[&'a str]) -> Option<&'a str> {
    let last = |lines: &[&'a str], is_wanted: fn(&str) -> bool| lines.iter().copied().rfind(|line| is_wanted(line));
    let candidates = [
        last(stderr, reports_error),
        last(stdout, is_ansible_failure),
        last(stderr, |line| !is_warning(line)),
        last(stdout, reports_error),
        stdout.last().copied(),
        stderr.last().copied(),
    ];
    candidates.into_iter().flatten().next()
}

/// Returns the lines without the frames that Terraform draws, and without the commands that `set -x` echoes.
fn content_lines(output: &str) -> Vec<&str> {
    let is_frame = |c: char| c.is_whitespace() || ('\u{2500}'..='\u{257f}').contains(&c);
    let is_trace = |line: &str| line.starts_with('+') && line.trim_start_matches('+').starts_with(' ');
    let lines = output.split(['\n', '\r']).filter(|line| !is_trace(line));
    let lines = lines.map(|line| line.trim_matches(is_frame));
    lines.filter(|line| line.contains(char::is_alphanumeric)).collect()
}

/// Recognizes `Error: …`, `ERROR! …`, `[fatal] …`, `E: …`, `KeyError: …` and `program: error: …`.
fn reports_error(line: &str) -> bool {
    let is_label = |word: &str| {
        let name = word.trim_matches(['[', ']', ':', '!']);
        let is_marked = name.len() < word.len();
        let is_level = ["error", "fatal", "panic", "e"]
            .iter()
            .any(|level| name.eq_ignore_ascii_case(level));
        is_marked && (is_level || name.ends_with("Error") || name.ends_with("Exception"))
    };
    let mut words = line.split_whitespace();
    let first = words.next().unwrap_or_default();
    is_label(first) || first.ends_with(':') && words.next().is_some_and(is_label)
}

fn is_warning(line: &str) -> bool {
    line.split_whitespace()
        .take(2)
        .any(|word| word.to_lowercase().contains("warning"))
}

fn is_ansible_failure(line: &str) -> bool {
    line.starts_with("fatal: [") || line.starts_with("failed: [")
}

/// Returns `HOST: MESSAGE` for `fatal: [HOST]: FAILED! => {"msg": "MESSAGE", …}`.
fn ansible_message(line: &str) -> Option<String> {
    let (place, result) = line.split_once(" => ").filter(|_| is_ansible_failure(line))?;
    let host = place.split(['[', ']']).nth(1)?;
    let result: serde_json::Value = serde_json::from_str(result).ok()?;
    let text = |name: &str| result[name].as_str().and_then(|text| text.lines().last());
    Some(format!("{host}: {}", text("stderr").or(text("msg"))?))
}

#[cfg(test)]
mod tests {
    use super::error_cause;

    #[test]
    fn the_cause_is_the_line_in_which_each_tool_reports_its_error() {
        let terraform = "\x1b[31m╷\x1b[0m\n\x1b[31m│\x1b[0m \x1b[1mError: \x1b[0mquota exceeded\n│\n\
                         │   on main.tf line 3:\n│    3: resource \"a\" \"b\" {\n\x1b[31m╵\x1b[0m\n";
        let ansible = "TASK [install] ***\nfatal: [db]: FAILED! => {\"changed\": false, \"msg\": \"No package x\"}\n\
                       PLAY RECAP ***\ndb : ok=1 changed=0 failed=1\n";
        let python = "Traceback (most recent call last):\n  File \"a.py\", line 1\n    a['x']\nKeyError: 'x'\nbye\n";
        let traced = "+ echo 'Error: not this'\n++ date\nno space left\n+ exit 1\n";
        for (stdout, stderr, expected) in [
            ("Plan: 1 to add\n", terraform, "Error: quota exceeded"),
            (ansible, "[WARNING]: No inventory was parsed\n", "db: No package x"),
            ("", python, "KeyError: 'x'"),
            ("working\n", traced, "no space left"),
            (
                "gcc: error: a.c is missing\ncleaning up\n",
                "+ exit 1\n",
                "gcc: error: a.c is missing",
            ),
            ("0 errors\nthe gate is locked\n", "", "the gate is locked"),
        ] {
            let error = format!("ProcessException `command: x, exit_code: 1, stdout: {stdout}, stderr: {stderr}`");
            assert_eq!(error_cause(&error), format!("{expected} (exit code 1)"));
        }
        assert_eq!(
            error_cause(&format!("NonRecoverableError `{terraform}`")),
            "Error: quota exceeded"
        );
    }
}
