//! Enums whose values are strings in the API and in the database.

/// Defines an enum with its string form. With a final `..Other`, an unknown string becomes that variant, which suits
/// values that an imported snapshot may contain.
macro_rules! string_enum {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $text:literal,)+ $(..$other:ident)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
        pub enum $name {
            $(#[serde(rename = $text)] $variant,)+
            $(#[serde(untagged)] $other(String),)?
        }

        impl $name {
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)+
                    $(Self::$other(text) => text,)?
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl schemars::JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                // A request must use a known value.
                let is_open = <[&str]>::len(&[$(stringify!($other))?]) > 0 && generator.contract().is_serialize();
                schemars::json_schema!({"type": "string", (if is_open { "examples" } else { "enum" }): [$($text),+]})
            }
        }
    };
}
