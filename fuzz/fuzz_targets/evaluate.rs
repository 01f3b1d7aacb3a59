//! Fuzzes the runtime evaluation of intrinsic functions. Any value must either evaluate or be rejected with an error.

#![no_main]

use conclave_blueprint::Value;
use conclave_blueprint::functions::{
    EvaluationContext, evaluate, evaluate_capabilities, evaluate_node, evaluate_node_instance, evaluate_outputs,
};
use conclave_fuzz::Store;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &str| {
    let Ok(json) = serde_json::from_str::<serde_json::Value>(input) else {
        return;
    };
    let payload = Value::from(&json["payload"]);
    let context_field = |key: &str| json["context"][key].as_str().map(str::to_owned);
    let context = EvaluationContext {
        self_id: context_field("self"),
        source_id: context_field("source"),
        target_id: context_field("target"),
        self_node: context_field("self_node"),
        source_node: context_field("source_node"),
        target_node: context_field("target_node"),
    };
    let store = Store(json.clone());
    let _ = evaluate(&payload, &context, &store);
    if let Value::Map(payload) = &payload {
        let _ = evaluate_outputs(payload, &store);
        let _ = evaluate_capabilities(payload, &store);
        let _ = evaluate_node(payload, context_field("instance").as_deref(), &store);
        let _ = evaluate_node_instance(payload, &store);
    }
});
