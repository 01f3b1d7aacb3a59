//! The macro that converts rows.

/// Builds a struct from a row. Each field gets the column of the same name, unless it has its own expression.
macro_rules! from_row {
    ($row:ident => $name:ident, $($field:ident $(: $value:expr)?),*) => {
        $name { $($field: from_row!(@ $row $field $($value)?)),* }
    };
    (@ $row:ident $field:ident) => {
        $row.get(stringify!($field))
    };
    (@ $row:ident $field:ident $value:expr) => {
        $value
    };
}
