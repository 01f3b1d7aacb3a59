//! Intrinsic functions (docs/reference/language.md#functions): detecting calls, validating them at parse time, and
//! evaluating them when a deployment plan is created and at run time.
//!
//! `get_input`, `get_property`, `concat`, `merge` and the string functions are evaluated as soon as the inputs are
//! known. The others stay in the plan and are evaluated on request against a [`Storage`], which the REST API and the
//! workflow engine each implement. Both evaluators share one engine, which evaluates the innermost calls first and
//! never copies values that contain no calls.

mod arguments;
mod call;
mod compute;
mod encoded_forms;
mod engine;
mod evaluate;
mod instance;
mod plan_evaluator;
mod property;
mod python;
mod redact;
mod runtime_evaluator;
mod scan;
mod storage;
mod validate;
mod value_path;

pub use call::{Call, FunctionName, call, contains_calls, is_call};
pub use evaluate::{
    evaluate, evaluate_capabilities, evaluate_node, evaluate_node_instance, evaluate_outputs, evaluate_payload,
};
pub use redact::{MASK, redact_secrets, secret_parts};
pub use runtime_evaluator::EvaluationContext;
pub use storage::{Storage, StoredInstance, StoredNode, not_found};
pub(crate) use validate::{OmittedEntries, check_partial_plan};
pub use validate::{check_call_arguments, check_plan, requirements};
pub use value_path::lookup_in_capability;

pub(crate) use arguments::Arguments;
pub(crate) use engine::{CallSite, Engine, Scope};
pub(crate) use plan_evaluator::{PlanContext, PlanEvaluator};
pub(crate) use python::{literal as python_literal, text as python_text, type_name as python_type};
pub(crate) use scan::{CallFreeCache, for_each_call, for_each_scan_target};
pub(crate) use value_path::ValuePath;
