//! Tests of import merging, using blueprints that are split into files at random.

use std::collections::BTreeMap;

use conclave_blueprint::{Import, Plan, Resolver, parse};
use proptest::prelude::*;
use serde_json::{Value, json};

/// File contents by name.
#[derive(Debug, Default)]
struct Files(BTreeMap<String, String>);

impl Resolver for Files {
    fn locate(&self, import: Import<'_>) -> Option<String> {
        let (Import::Url(path)
        | Import::WorkingDirectory(path)
        | Import::Resource(path)
        | Import::Relative { path, .. }) = import;
        self.0.contains_key(path).then(|| path.to_owned())
    }

    fn read(&self, location: &str) -> Result<String, String> {
        self.0
            .get(location)
            .cloned()
            .ok_or_else(|| format!("there is no file {location}"))
    }

    fn has_script(&self, _: &str, _: &str) -> bool {
        false
    }
}

/// A single entry of a blueprint section.
#[derive(Debug, Clone)]
struct Piece {
    section: &'static str,
    name: String,
    value: Value,
}

/// Returns a blueprint with a node type (piece 0), and inputs, templates and outputs that refer to each other.
fn pieces(count: usize) -> Vec<Piece> {
    let piece = |section, name: String, value| Piece { section, name, value };
    let schema = json!({"properties": {"size": {"default": 1}}});
    let mut pieces = vec![piece("node_types", "t".into(), schema)];
    for index in 0..count {
        let relationships: Vec<Value> = (index > 0)
            .then(|| json!({"type": "r", "target": format!("n{}", index - 1)}))
            .into_iter()
            .collect();
        let size = json!({"get_input": format!("i{index}")});
        let node = json!({"type": "t", "properties": {"size": size}, "relationships": relationships});
        let output = json!({"value": {"get_attribute": [format!("n{index}"), "size"]}});
        pieces.push(piece("inputs", format!("i{index}"), json!({"default": index})));
        pieces.push(piece("node_templates", format!("n{index}"), node));
        pieces.push(piece("outputs", format!("o{index}"), output));
    }
    pieces.push(piece(
        "relationships",
        "r".into(),
        json!({"properties": {"connection_type": {"default": "all_to_all"}}}),
    ));
    pieces
}

/// Returns a file with these pieces. It is JSON, which is valid YAML.
fn file<'p>(pieces: impl IntoIterator<Item = &'p Piece>, imports: &[Value]) -> String {
    let mut document = json!({"tosca_definitions_version": "cloudify_dsl_1_5", "imports": imports});
    for piece in pieces {
        document[piece.section][&piece.name] = piece.value.clone();
    }
    if imports.is_empty() {
        document.as_object_mut().unwrap().remove("imports");
    }
    document.to_string()
}

/// Distributes the pieces over a tree of files in which each file imports its children. File 0 is the main file.
fn tree(pieces: &[Piece], file_indexes: &[usize], parents: &[usize]) -> Files {
    let files = parents.len() + 1;
    let content = |file_number: usize| {
        let file_pieces = pieces
            .iter()
            .zip(file_indexes)
            .filter(|(_, file_index)| **file_index % files == file_number);
        let imports: Vec<Value> = (1..files)
            .filter(|child| parents[child - 1] % child == file_number)
            .map(|child| json!(format!("f{child}.yaml")))
            .collect();
        (
            format!("f{file_number}.yaml"),
            file(file_pieces.map(|(piece, _)| piece), &imports),
        )
    };
    Files((0..files).map(content).collect())
}

fn plan(files: &Files) -> Plan {
    parse("f0.yaml", files).unwrap_or_else(|errors| panic!("{errors}\n{files:?}"))
}

/// Returns the plan as JSON with its nodes sorted by ID.
fn normalized(plan: &Plan) -> Value {
    let mut json = plan.to_json();
    let by_id = |node: &Value| node["id"].as_str().unwrap_or_default().to_owned();
    json["nodes"].as_array_mut().unwrap().sort_by_key(by_id);
    json
}

proptest! {
    #[test]
    fn splitting_a_blueprint_into_files_does_not_change_the_plan(
        count in 1..5_usize,
        places in prop::collection::vec(any::<usize>(), 18),
        parents in prop::collection::vec(any::<usize>(), 0..5),
    ) {
        let pieces = pieces(count);
        let whole = plan(&tree(&pieces, &places, &[]));
        let cut = plan(&tree(&pieces, &places, &parents));
        prop_assert_eq!(normalized(&whole), normalized(&cut));
    }

    #[test]
    fn a_file_that_is_imported_twice_is_merged_once(
        count in 1..4_usize,
        places in prop::collection::vec(any::<usize>(), 18),
        parents in prop::collection::vec(any::<usize>(), 1..5),
        again in any::<prop::sample::Index>(),
    ) {
        let pieces = pieces(count);
        let mut files = tree(&pieces, &places, &parents);
        let once = normalized(&plan(&files));
        // The last file imports an earlier file or itself.
        let last = format!("f{}.yaml", parents.len());
        let target = format!("f{}.yaml", again.index(parents.len() + 1));
        let mut document: Value = serde_json::from_str(&files.0[&last]).unwrap();
        document["imports"] = json!([target]);
        files.0.insert(last, document.to_string());
        prop_assert_eq!(once, normalized(&plan(&files)));
    }

    #[test]
    fn name_defined_in_two_files_is_rejected_in_any_order(
        count in 1..4_usize,
        places in prop::collection::vec(any::<usize>(), 18),
        parents in prop::collection::vec(any::<usize>(), 1..5),
        which in any::<prop::sample::Index>(),
        other in 1..5_usize,
    ) {
        let mut pieces = pieces(count);
        let mut places: Vec<usize> = places[..pieces.len()].to_vec();
        let files = parents.len() + 1;
        let file_number = which.index(pieces.len());
        let repeated = pieces[file_number].clone();
        // The offset ensures that the duplicate ends up in a different file.
        places.push(places[file_number] % files + 1 + (other - 1) % parents.len());
        pieces.push(repeated);
        let errors = parse("f0.yaml", &tree(&pieces, &places, &parents)).unwrap_err();
        prop_assert_eq!(errors.first().code, Some(4), "{}", errors);
    }

    #[test]
    fn namespace_prefixes_all_names_and_changes_nothing_else(
        count in 1..5_usize,
        places in prop::collection::vec(any::<usize>(), 18),
        parents in prop::collection::vec(any::<usize>(), 0..4),
    ) {
        let pieces = pieces(count);
        let whole = plan(&tree(&pieces, &places, &parents));
        let mut files = tree(&pieces, &places, &parents);
        let import = json!("space--f0.yaml");
        files.0.insert("outer.yaml".into(), file([], &[import]));
        let spaced = parse("outer.yaml", &files).unwrap_or_else(|errors| panic!("{errors}"));
        let unspaced: Value = serde_json::from_str(&spaced.to_json().to_string().replace("space--", "")).unwrap();
        let unspaced = Plan::from_json(&unspaced).unwrap();
        prop_assert_eq!(normalized(&whole), normalized(&unspaced));
        let named = |key: &conclave_blueprint::Text| key.starts_with("space--");
        prop_assert!(spaced.inputs.keys().all(named) && spaced.outputs.keys().all(named));
        prop_assert!(spaced.nodes.iter().all(|node| named(&node.id)));
    }
}
