//! Compares the results of a case with the expected results.

use serde_json::Value as Json;

use crate::case::{Case, Corpus, CorpusError};
use crate::compare::{differences, is_expected};
use crate::results::results;

/// A stage of a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Parsing.
    Plan,
    /// Creating the deployment.
    Deployment,
    /// Modifying the deployment.
    Modification,
    /// Evaluating functions at run time.
    Evaluation,
}

/// The outcome of one stage of a case.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// The name of the case.
    pub case: String,
    pub stage: Stage,
    /// The differences from the expected result; empty if the stage passed.
    pub mismatches: Vec<String>,
}

impl Outcome {
    /// Returns whether the result matches the expected one.
    pub fn passed(&self) -> bool {
        self.mismatches.is_empty()
    }
}

/// Runs a case and compares each result for which it has an expected result.
///
/// # Errors
/// If the files of the case cannot be read.
pub fn run(corpus: &Corpus, case: &Case) -> Result<Vec<Outcome>, CorpusError> {
    let results = results(corpus, case)?;
    let mut outcomes = Vec::new();
    let mut add = |stage: Stage, mismatches: Vec<String>| {
        outcomes.push(Outcome {
            case: case.name.clone(),
            stage,
            mismatches,
        })
    };
    if let Some(expected) = case.file("expected.plan.json")? {
        let expected = match expected.get("plan") {
            Some(plan) => serde_json::json!({"plan": corpus.with_fragments(plan.clone())?}),
            None => expected,
        };
        add(Stage::Plan, compare(&results.plan, &expected));
    }
    for (stage, file, list, actual) in [
        (Stage::Deployment, "expected.deployment.json", None, results.deployment),
        (
            Stage::Modification,
            "expected.modify.json",
            Some("steps"),
            results.modify,
        ),
        (
            Stage::Evaluation,
            "expected.evaluate.json",
            Some("results"),
            results.evaluate,
        ),
    ] {
        let Some(expected) = case.file(file)? else { continue };
        let actual = actual.unwrap_or_default();
        let mismatches = match list {
            None => compare(&actual, &expected),
            Some(list) => compare_all(&actual[list], &expected[list]),
        };
        add(stage, mismatches);
    }
    Ok(outcomes)
}

/// Compares a result or error with the expected one.
fn compare(actual: &Json, expected: &Json) -> Vec<String> {
    match (actual.get("error"), expected.get("error")) {
        (Some(actual), Some(expected)) => {
            let code = actual["code"].as_i64().and_then(|code| i32::try_from(code).ok());
            if is_expected(actual["class"].as_str().unwrap_or_default(), code, expected) {
                return Vec::new();
            }
            vec![format!("is {actual}, expected {expected}")]
        }
        (Some(actual), None) => vec![format!("is {actual}, expected a result")],
        (None, Some(expected)) => vec![format!("is fine, expected {expected}")],
        (None, None) => differences(actual, expected).iter().map(ToString::to_string).collect(),
    }
}

fn compare_all(actual: &Json, expected: &Json) -> Vec<String> {
    let list = |value: &Json| value.as_array().cloned().unwrap_or_default();
    let actual = list(actual);
    let expected = list(expected);
    let mut mismatches = Vec::new();
    if actual.len() < expected.len() {
        mismatches.push(format!(
            "there are {} results, expected {}",
            actual.len(),
            expected.len()
        ));
    }
    for (index, (actual, expected)) in actual.iter().zip(&expected).enumerate() {
        mismatches.extend(
            compare(actual, expected)
                .into_iter()
                .map(|mismatch| format!("{index}: {mismatch}")),
        );
    }
    mismatches
}
