//! Fuzzes the blueprint parser. Any multi-file blueprint must produce a plan or diagnostics.

#![no_main]

use conclave_blueprint::{ParseOptions, Plan, parse_with};
use conclave_fuzz::Files;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &str| {
    let files = Files::new(input);
    for validate_version in [true, false] {
        let options = ParseOptions {
            validate_version,
            ..ParseOptions::default()
        };
        if let Ok(plan) = parse_with("blueprint.yaml", &files, &options) {
            let json = plan.to_json();
            let reparsed = Plan::from_json(&json).expect("failed to parse the plan's own JSON");
            assert_eq!(reparsed.to_json(), json);
            let _ = conclave_drawing::svg(&plan);
        }
    }
});
