//! Finds fields that hold a credential in a type that can be printed.

/// The last words of the names of such fields.
const CREDENTIAL_WORDS: [&str; 6] = ["password", "passphrase", "pass", "token", "secret", "credentials"];

/// Returns the numbers of the lines that declare a credential field as a `String`. Tests are not checked.
pub(crate) fn printable_fields(source: &str) -> Vec<usize> {
    let mut found = Vec::new();
    let mut is_in_type = false;
    for (index, line) in source.lines().take_while(|line| *line != "mod tests {").enumerate() {
        if !line.starts_with(' ') && !line.is_empty() {
            is_in_type = line.ends_with('{') && line.split(' ').any(|word| word == "struct" || word == "enum");
        }
        let Some((declaration, kind)) = line.split_once(": ").filter(|_| is_in_type) else {
            continue;
        };
        let last_word = declaration.rsplit([' ', '_']).next().unwrap_or_default();
        if CREDENTIAL_WORDS.contains(&last_word) && ["String,", "Option<String>,"].contains(&kind) {
            found.push(index + 1);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_string_fields_with_the_name_of_a_credential_are_found() {
        let source = "pub struct Login {\n    pub broker_pass: String,\n    token: Credential,\n    \
                      token_hash: String,\n    secret: Option<String>,\n}\nfn log_in(\n    password: String,\n) {}";
        assert_eq!(printable_fields(source), [2, 5]);
    }
}
