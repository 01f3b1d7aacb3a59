//! Declares the fields of each view's column `object`, with their SQL expressions. They replace `{fields}` in the
//! view's query.

pub(super) mod deployments;
pub(super) mod executions;
pub(super) mod uploads;
pub(super) mod users;

/// A field's name and its SQL expression.
type Field = (&'static str, &'static str);

/// The fields of an object, in the form that its query needs.
pub(super) enum Fields {
    /// The arguments of `jsonb_build_object`.
    Pairs(&'static [Field]),
    /// The columns of a row for `to_json`.
    Columns(&'static [Field]),
}

impl Fields {
    /// Returns the SQL of the selected fields. No text of a request reaches it.
    pub(super) fn to_sql(&self, is_selected: impl Fn(&str) -> bool) -> String {
        let (Self::Pairs(fields) | Self::Columns(fields)) = self;
        let selected = fields.iter().filter(|(name, _)| is_selected(name));
        let items = selected.map(|(name, expression)| match self {
            Self::Pairs(_) => format!("'{name}', {expression}"),
            Self::Columns(_) => format!("{expression} AS \"{name}\""),
        });
        Vec::from_iter(items).join(", ")
    }
}
