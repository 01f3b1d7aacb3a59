//! Error classes, named after the exceptions that Cloudify's clients know (docs/reference/language.md#errors).

/// The class of an error.
///
/// Errors of the first four classes have a numeric code. The others are identified only by their class name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ErrorClass {
    /// Invalid syntax, or an element with an invalid structure.
    Format,
    /// Elements that are inconsistent with each other, such as a reference to an undefined type.
    Logic,
    /// A string with illegal characters, or `display` on an input of the wrong type.
    InputType,
    /// An invalid label or schedule, or an input that violates its type.
    Parsing,
    /// A required input that has neither a value nor a default.
    MissingRequiredInput,
    /// A value for, or a reference to, an undeclared input.
    UnknownInput,
    /// A path that does not exist in the value of an input.
    InputEvaluation,
    /// A value that violates a constraint.
    Constraint,
    /// A function call that cannot be evaluated.
    FunctionEvaluation,
    /// A function that the DSL version does not support, or a call with invalid arguments.
    FunctionValidation,
    /// A secret that does not exist.
    UnknownSecret,
    /// `get_secret` is used where secrets cannot be looked up.
    UnsupportedGetSecret,
    /// Function calls that recurse without end.
    EvaluationRecursionLimit,
    /// `get_sys` with an unknown entity.
    UnknownSysEntity,
    /// `get_sys` with an unknown property.
    UnknownSysProperty,
    /// A `plugin:` or `blueprint:` import that cannot be resolved.
    InvalidBlueprintImport,
    /// `connection_type` is neither `all_to_all` nor `all_to_one`.
    IllegalConnectedToConnectionType,
    /// A relationship that does not derive from `depends_on`, `connected_to` or `contained_in`.
    UnsupportedRelationship,
    /// `all_to_one` with several targets in use.
    IllegalAllToOneState,
    /// `all_to_one` within a scaling group.
    UnsupportedAllToOneInGroup,
    /// An invalid time in a schedule.
    NonRecoverable,
    /// A value of the wrong kind, or an invalid argument.
    Value,
    /// A name that does not exist.
    Key,
    /// A type mismatch.
    Type,
    /// An index that is out of range.
    Index,
    /// The file contains characters that YAML does not allow.
    Reader,
    /// Invalid YAML tokens or indentation.
    Scanner,
    /// Invalid YAML anchors or aliases, or several documents in one file.
    Composer,
    /// Well-formed YAML that cannot be converted to values, because of its tags, keys or merges.
    Constructor,
    /// An element lacks a required child element.
    ElementMatch,
    /// An entity that does not exist in the manager.
    NotFound,
    /// The blueprint exceeds a limit of this implementation, such as size or nesting depth.
    Limit,
}

impl ErrorClass {
    /// Returns the exception name that Cloudify's clients know.
    pub fn name(self) -> &'static str {
        match self {
            Self::Format => "DSLParsingFormatException",
            Self::Logic => "DSLParsingLogicException",
            Self::InputType => "DSLParsingInputTypeException",
            Self::Parsing => "DSLParsingException",
            Self::MissingRequiredInput => "MissingRequiredInputError",
            Self::UnknownInput => "UnknownInputError",
            Self::InputEvaluation => "InputEvaluationError",
            Self::Constraint => "ConstraintException",
            Self::FunctionEvaluation => "FunctionEvaluationError",
            Self::FunctionValidation => "FunctionValidationError",
            Self::UnknownSecret => "UnknownSecretError",
            Self::UnsupportedGetSecret => "UnsupportedGetSecretError",
            Self::EvaluationRecursionLimit => "EvaluationRecursionLimitReached",
            Self::UnknownSysEntity => "UnknownSysEntityError",
            Self::UnknownSysProperty => "UnknownSysPropertyError",
            Self::InvalidBlueprintImport => "InvalidBlueprintImport",
            Self::IllegalConnectedToConnectionType => "IllegalConnectedToConnectionType",
            Self::UnsupportedRelationship => "UnsupportedRelationship",
            Self::IllegalAllToOneState => "IllegalAllToOneState",
            Self::UnsupportedAllToOneInGroup => "UnsupportedAllToOneInGroup",
            Self::NonRecoverable => "NonRecoverableError",
            Self::Value => "ValueError",
            Self::Key => "KeyError",
            Self::Type => "TypeError",
            Self::Index => "IndexError",
            Self::Reader => "ReaderError",
            Self::Scanner => "ScannerError",
            Self::Composer => "ComposerError",
            Self::Constructor => "ConstructorError",
            Self::ElementMatch => "DSLParsingElementMatchException",
            Self::NotFound => "NotFound",
            Self::Limit => "LimitExceeded",
        }
    }
}

/// Writes the exception name that Cloudify's clients know.
impl std::fmt::Display for ErrorClass {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
