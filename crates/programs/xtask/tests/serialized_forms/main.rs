//! Golden test of the stored and wire names of every type that derives `Serialize` or `Deserialize`.
//!
//! Most formats are self-describing and give a missing field its default, so a renamed field would lose data without
//! an error. After an intended change, run the test with `CONCLAVE_WRITE=1` and review the diff of the golden file.

mod comparison;
mod previous_release;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use cargo_metadata::MetadataCommand;
use quote::ToTokens;
use serde_derive_internals::ast::{Container, Data, Field, Style};
use serde_derive_internals::name::MultiName;
use serde_derive_internals::{Ctxt, Derive};
use syn::visit::Visit;
use syn::{Attribute, DeriveInput};

/// Types that keep their names in the golden file. All others become `_`, so that renaming them changes no form.
const STANDARD_TYPES: &str = "bool str String u8 u16 u32 u64 usize i8 i16 i32 i64 f32 f64 Option Vec VecDeque BTreeMap \
                              BTreeSet HashMap HashSet Duration Timestamp Uuid PathBuf IpAddr SocketAddr";
/// Options whose values are part of the format. The values of the others name Rust items.
const FORMAT_OPTIONS: [&str; 3] = ["alias", "content", "tag"];

fn has_attribute(attributes: &[Attribute], name: &str, words: &[&str]) -> bool {
    attributes.iter().filter(|one| one.path().is_ident(name)).any(|one| {
        let text = one.to_token_stream().to_string();
        words.iter().any(|word| text.contains(word))
    })
}

/// Lists the serde options except for renames, which are already applied to the names.
fn describe_options(attributes: &[Attribute]) -> syn::Result<String> {
    let mut options = String::new();
    for attribute in attributes.iter().filter(|one| one.path().is_ident("serde")) {
        attribute.parse_nested_meta(|option| {
            let key = option.path.to_token_stream().to_string();
            let value = match option.value() {
                Ok(value) => value.parse::<syn::LitStr>()?.value(),
                Err(_) => String::new(),
            };
            if FORMAT_OPTIONS.contains(&key.as_str()) {
                options += &format!(" #{key}={value}");
            } else if !key.starts_with("rename") {
                options += &format!(" #{key}");
            }
            Ok(())
        })?;
    }
    Ok(options)
}

fn describe_type(field_type: &syn::Type) -> String {
    let text = field_type.to_token_stream().to_string().replace(" :: ", ":");
    let describe = |token: &str| match token.rsplit(':').next().unwrap_or(token) {
        name if STANDARD_TYPES.split(' ').any(|standard| standard == name) => name.to_owned(),
        name if name.starts_with('\'') => String::new(),
        name if name.contains(char::is_alphabetic) => "_".to_owned(),
        punctuation => punctuation.to_owned(),
    };
    let spaced = ['(', ')', '[', ']']
        .iter()
        .fold(text, |text, bracket| text.replace(*bracket, &format!(" {bracket} ")));
    spaced.split_whitespace().map(describe).collect()
}

fn describe_name(name: &MultiName) -> String {
    match (name.serialize_name().to_string(), name.deserialize_name().to_string()) {
        (written, read) if written == read => written,
        (written, read) => format!("{written}/{read}"),
    }
}

fn describe_fields(style: Style, fields: &[Field<'_>]) -> syn::Result<String> {
    let mut parts = Vec::new();
    for field in fields {
        let name = describe_name(field.attrs.name());
        let field_type = describe_type(field.ty);
        parts.push(format!(
            "{name}: {field_type}{}",
            describe_options(&field.original.attrs)?
        ));
    }
    Ok(match style {
        Style::Unit => String::new(),
        Style::Struct => format!("{{{}}}", parts.join(", ")),
        Style::Tuple | Style::Newtype => format!("({})", parts.join(", ")),
    })
}

fn describe(input: &DeriveInput) -> syn::Result<String> {
    let context = Ctxt::new();
    let container = Container::from_ast(&context, input, Derive::Serialize, &input.ident);
    context.check()?;
    let container = container.ok_or_else(|| syn::Error::new_spanned(input, "serde does not support this type"))?;
    let form = match &container.data {
        Data::Struct(style, fields) => describe_fields(*style, fields)?,
        Data::Enum(variants) => {
            let mut parts = Vec::new();
            for variant in variants {
                let fields = describe_fields(variant.style, &variant.fields)?;
                let options = describe_options(&variant.original.attrs)?;
                parts.push(format!("{}{fields}{options}", describe_name(variant.attrs.name())));
            }
            parts.join(" | ")
        }
    };
    Ok(form + &describe_options(&input.attrs)?)
}

/// Collects the serde types outside test modules.
#[derive(Default)]
struct SerdeTypes(Vec<DeriveInput>);

impl<'ast> Visit<'ast> for SerdeTypes {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let input: DeriveInput = match item {
            syn::Item::Struct(item) => item.clone().into(),
            syn::Item::Enum(item) => item.clone().into(),
            syn::Item::Mod(module) if has_attribute(&module.attrs, "cfg", &["test"]) => return,
            other => return syn::visit::visit_item(self, other),
        };
        if has_attribute(&input.attrs, "derive", &["Serialize", "Deserialize"]) {
            self.0.push(input);
        }
    }
}

fn forms_in(source: &str) -> Result<Vec<String>> {
    let mut types = SerdeTypes::default();
    types.visit_file(&syn::parse_file(source)?);
    let line = |input: &DeriveInput| Ok(format!("{} = {}", input.ident, describe(input)?));
    types.0.iter().map(line).collect()
}

fn source_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(source_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(files)
}

#[test]
fn serialized_forms_match_the_golden_file() -> Result<()> {
    let metadata = MetadataCommand::new().no_deps().exec()?;
    let mut lines = BTreeSet::new();
    for package in metadata
        .packages
        .iter()
        .filter(|one| one.name != "conclave-chaos-tests")
    {
        let name = package.name.trim_start_matches("conclave-");
        for file in source_files(package.manifest_path.with_file_name("src").as_std_path())? {
            let forms =
                forms_in(&std::fs::read_to_string(&file)?).map_err(|error| error.context(format!("{file:?}")))?;
            lines.extend(forms.iter().map(|form| format!("{name}::{form}\n")));
        }
    }
    let path = metadata
        .workspace_root
        .join("crates/programs/xtask/tests/serialized_forms.txt");
    if std::env::var_os("CONCLAVE_WRITE").is_some() {
        std::fs::write(&path, lines.iter().map(String::as_str).collect::<String>())?;
    }
    let golden = std::fs::read_to_string(&path)?;
    let golden: BTreeSet<String> = golden.split_inclusive('\n').map(str::to_owned).collect();
    let removed = golden.difference(&lines).map(|line| format!("- {line}"));
    let added = lines.difference(&golden).map(|line| format!("+ {line}"));
    let difference: String = removed.chain(added).collect();
    assert!(
        difference.is_empty(),
        "serialized forms have changed:\n{difference}Keep a released name with #[serde(rename = \"old\")]. \
         If the change is compatible, rerun this test with CONCLAVE_WRITE=1."
    );
    Ok(())
}

#[test]
fn renaming_a_field_changes_the_form_unless_serde_keeps_the_old_name() -> Result<()> {
    let form = |field: &str| forms_in(&format!("#[derive(Serialize)] struct State {{ {field} }}"));
    assert_eq!(form("rule: Option<Rule>")?, ["State = {rule: Option<_>}"]);
    assert_ne!(form("rule: Rule")?, form("config: Rule")?);
    assert_eq!(form("rule: Rule")?, form("#[serde(rename = \"rule\")] config: Config")?);
    Ok(())
}
