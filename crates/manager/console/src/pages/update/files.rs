//! The differences between the files of an update's two blueprints.

use std::collections::BTreeSet;

use conclave_model::Blueprint;
use futures::{StreamExt, TryStreamExt, stream};
use maud::{Markup, html};

use super::line_diff::render_line_diff;
use crate::api::{ApiError, resource_path};
use crate::formatting::pluralize;
use crate::pages::blueprint_files::{FileContent, file_names, read_file};
use crate::visitor::Visitor;

const MAX_COMPARED_FILES: usize = 300;
const MAX_SHOWN_FILES: usize = 30;
const CONCURRENT_READS: usize = 4;

/// One side of the comparison.
struct Side {
    blueprint: Blueprint,
    names: BTreeSet<String>,
}

impl Side {
    async fn load(visitor: &Visitor, id: &str) -> Result<Self, ApiError> {
        let blueprint = visitor.api.get(&resource_path("blueprints", id), &[]).await?;
        let names = file_names(visitor, &blueprint).await?;
        Ok(Self { blueprint, names })
    }

    async fn read(&self, visitor: &Visitor, name: &str) -> Result<Option<FileContent>, ApiError> {
        if !self.names.contains(name) {
            return Ok(None);
        }
        read_file(visitor, &self.blueprint, name).await.map(Some)
    }
}

/// Renders the section, or the reason why the user cannot see it.
pub(super) async fn render_file_changes(visitor: &Visitor, old: &str, new: &str) -> Markup {
    if old == new {
        return html! {};
    }
    let changes = compare(visitor, old, new).await;
    html! { section #files aria-labelledby="files-title" {
        h2 #files-title { "Files" }
        @match changes {
            Ok(changes) => (changes),
            Err(error) => p.dim { "The files cannot be compared: " (error.message) },
        }
    } }
}

async fn compare(visitor: &Visitor, old: &str, new: &str) -> Result<Markup, ApiError> {
    let old = &Side::load(visitor, old).await?;
    let new = &Side::load(visitor, new).await?;
    let names = Vec::from_iter(old.names.union(&new.names).cloned());
    let omitted = names.len().saturating_sub(MAX_COMPARED_FILES);
    let comparisons = stream::iter(names.into_iter().take(MAX_COMPARED_FILES)).map(|name| async move {
        let before = old.read(visitor, &name).await?;
        let after = new.read(visitor, &name).await?;
        Ok::<_, ApiError>(render_file(&name, before.as_ref(), after.as_ref()))
    });
    let compared: Vec<_> = comparisons.buffered(CONCURRENT_READS).try_collect().await?;
    let changed = Vec::from_iter(compared.into_iter().flatten());
    Ok(html! {
        @if changed.is_empty() { p.dim { "No file has changed." } }
        @for (number, (title, diff)) in changed.iter().enumerate() {
            h3 { (title) }
            @if number < MAX_SHOWN_FILES { (diff) }
        }
        @if omitted > 0 { p.dim { "Not compared: " (pluralize(omitted, "further file")) "." } }
    })
}

/// Returns the title and the difference of a file, unless it is the same in both blueprints.
fn render_file(name: &str, old: Option<&FileContent>, new: Option<&FileContent>) -> Option<(Markup, Markup)> {
    let verdict = match (old, new) {
        (None, _) => "added",
        (_, None) => "removed",
        (Some(FileContent::TooLarge), Some(FileContent::TooLarge)) => "too large to compare",
        _ if old == new => return None,
        _ => "modified",
    };
    let [old_text, new_text] = [old, new].map(|content| content.map_or(Some(""), FileContent::text));
    let diff = old_text
        .zip(new_text)
        .map(|(old, new)| render_line_diff(name, old, new));
    Some((
        html! { code { (name) } " " span.dim { (verdict) } },
        diff.unwrap_or_default(),
    ))
}
