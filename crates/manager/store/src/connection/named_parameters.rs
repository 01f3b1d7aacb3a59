//! Lets a long statement refer to its parameters as `$name`.

/// Defines the constant `NAMES`, and the method `named_values`, which returns the values in the same order.
macro_rules! named_parameters {
    ($self:ident => $($name:ident: $value:expr,)*) => {
        const NAMES: &'static [&'static str] = &[$(stringify!($name)),*];

        fn named_values(&$self) -> Vec<&(dyn tokio_postgres::types::ToSql + Sync)> {
            vec![$(&$value),*]
        }
    };
}
pub(crate) use named_parameters;

/// Replaces each of the names with its number, counting from `first`.
pub(crate) fn number_parameters(sql: &str, first: usize, names: &[&str]) -> String {
    let mut parts = sql.split('$');
    let mut numbered = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let length = part.find(|c: char| !c.is_ascii_lowercase() && c != '_');
        let (name, rest) = part.split_at(length.unwrap_or(part.len()));
        match names.iter().position(|known| *known == name) {
            Some(position) => numbered += &format!("${}{rest}", first + position),
            None => numbered += &format!("${part}"),
        }
    }
    numbered
}

#[cfg(test)]
mod tests {
    #[test]
    fn whole_names_are_numbered_and_numbers_stay() {
        let sql = super::number_parameters("SELECT $1, $id::uuid, $id_list, $id", 2, &["id", "id_list"]);
        assert_eq!(sql, "SELECT $1, $2::uuid, $3, $2");
    }
}
