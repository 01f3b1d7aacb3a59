//! Canonical labelling of a graph by colour refinement. The labels do not depend on the original vertex names.

use std::collections::{BTreeMap, BTreeSet};

use indexmap::IndexMap;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::text::text;

/// A graph with an initial value for each vertex, and labelled edges.
#[derive(Debug, Default)]
pub(super) struct Graph {
    pub(super) seeds: IndexMap<String, Value>,
    pub(super) edges: Vec<(String, String, String)>,
}

fn digest(value: &Value) -> String {
    digest_of(&text(value))
}

/// Returns the SHA-256 digest of a string in hexadecimal.
pub(super) fn digest_of(text: &str) -> String {
    let mut hex = String::with_capacity(64);
    for byte in Sha256::digest(text.as_bytes()) {
        hex.push_str(&format!("{byte:02x}"));
    }
    hex
}

type Edges<'g> = Vec<Vec<(&'g str, usize)>>;

impl Graph {
    /// Returns a distinct colour for each vertex. Graphs that differ only in their vertex names get the same colours.
    pub(super) fn colours(&self) -> IndexMap<String, String> {
        let count = self.seeds.len();
        let mut outgoing: Edges<'_> = vec![Vec::new(); count];
        let mut incoming: Edges<'_> = vec![Vec::new(); count];
        for (source, label, target) in &self.edges {
            if let (Some(source), Some(target)) = (self.seeds.get_index_of(source), self.seeds.get_index_of(target)) {
                outgoing[source].push((label, target));
                incoming[target].push((label, source));
            }
        }
        let mut colours = refine(self.seeds.values().map(digest).collect(), &outgoing, &incoming);
        while let Some(chosen) = first_tie(&colours) {
            colours[chosen] = digest(&json!([colours[chosen], "chosen"]));
            colours = refine(colours, &outgoing, &incoming);
        }
        self.seeds.keys().cloned().zip(colours).collect()
    }
}

/// Mixes the neighbours' colours into each colour until this no longer distinguishes more vertices.
fn refine(mut colours: Vec<String>, outgoing: &Edges<'_>, incoming: &Edges<'_>) -> Vec<String> {
    let distinct = |colours: &[String]| colours.iter().collect::<BTreeSet<_>>().len();
    let mut count = distinct(&colours);
    loop {
        let neighbours = |edges: &[(&str, usize)]| {
            let mut seen: Vec<(&str, &str)> = edges
                .iter()
                .map(|(label, other)| (*label, colours[*other].as_str()))
                .collect();
            seen.sort_unstable();
            seen.into_iter()
                .map(|(label, colour)| json!([label, colour]))
                .collect::<Vec<_>>()
        };
        let next: Vec<String> = (0..colours.len())
            .map(|vertex| {
                digest(&json!([
                    colours[vertex],
                    neighbours(&outgoing[vertex]),
                    neighbours(&incoming[vertex])
                ]))
            })
            .collect();
        colours = next;
        let now = distinct(&colours);
        if now == count {
            return colours;
        }
        count = now;
    }
}

/// Returns a vertex with the smallest colour that several vertices share.
fn first_tie(colours: &[String]) -> Option<usize> {
    let mut classes: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (vertex, colour) in colours.iter().enumerate() {
        classes.entry(colour).or_default().push(vertex);
    }
    classes
        .into_values()
        .find(|members| members.len() > 1)
        .map(|members| members[0])
}
