//! Declares the fields of the console's own forms, which are rendered like the inputs of a blueprint.

use conclave_model::stored::Declaration;
use serde_json::Value;

use crate::pages::inputs::{LINE, LINES};

pub(super) struct FormField {
    pub(super) name: &'static str,
    pub(super) declaration: Declaration,
}

/// Returns a required field. Its text is stored as it is, because only blueprints have functions.
pub(super) fn field(name: &'static str, type_name: &str, label: &str) -> FormField {
    let type_name = match type_name {
        "string" => LINE,
        "textarea" => LINES,
        other => other,
    };
    let declaration = Declaration {
        type_name: type_name.to_owned(),
        display_label: label.to_owned(),
        ..Declaration::default()
    };
    FormField { name, declaration }
}

impl FormField {
    pub(super) fn optional(mut self) -> Self {
        self.declaration.required = Some(false);
        self
    }

    /// Null stands for no default.
    pub(super) fn with_default(mut self, default: impl Into<Value>) -> Self {
        self.declaration.default = Some(default.into()).filter(|default| !default.is_null());
        self
    }

    pub(super) fn with_hint(mut self, hint: &str) -> Self {
        self.declaration.description = hint.to_owned();
        self
    }

    pub(super) fn with_constraint(mut self, operator: &str, argument: impl Into<Value>) -> Self {
        self.declaration.add_constraint(operator, argument);
        self
    }
}
