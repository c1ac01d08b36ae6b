use clap::Args;
use serde_json::{Value, json};

use super::*;

#[test]
fn the_schema_has_bounds_and_no_nulls_or_placeholder_defaults() {
    let schema = schemars::schema_for!(JobRequest).to_value();
    let field = |name: &str| {
        let mut field = schema["properties"][name].as_object().expect("a field").clone();
        field.remove("description").expect("a description");
        Value::Object(field)
    };
    assert_eq!(field("retries"), json!({ "type": "integer", "minimum": 0, "maximum": 1000 }));
    assert_eq!(field("gpus"), json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }));
    assert_eq!(field("begin"), json!({ "type": "string", "format": "date-time" }));
    assert_eq!(field("gpu_ids"), json!({ "enum": ["uuid", "index"] }));
    assert_eq!(schema["required"], json!(["command"]));
}

#[test]
fn json_has_the_fields_of_the_schema_and_no_command_line_flags() {
    let is_known = |name: &str| {
        let parsed = serde_json::from_value::<JobRequest>(json!({ name: null }));
        !parsed.is_err_and(|error| error.to_string().starts_with("unknown field"))
    };
    let schema = schemars::schema_for!(JobRequest).to_value();
    for name in schema["properties"].as_object().expect("properties").keys() {
        assert!(is_known(name), "{name} is not read");
    }
    for flag in JobRequest::augment_args(clap::Command::new("job")).get_arguments() {
        let name = flag.get_id().as_str();
        assert_eq!(is_known(name), schema["properties"].get(name).is_some(), "{name}");
    }
    assert!(!["file", "each_line", "export", "cwd_inode", "known_as"].into_iter().any(is_known));
}

#[test]
fn every_field_in_error_messages_maps_to_an_existing_flag() {
    let command = JobRequest::augment_args(clap::Command::new("job"));
    // `--array-limit` is a flag of `ares update`.
    for (_, flag) in FIELD_FLAGS.iter().filter(|(_, flag)| *flag != "--array-limit") {
        assert!(command.get_arguments().any(|known| known.get_long() == flag.strip_prefix("--")), "{flag}");
    }
}

#[test]
fn sweep_items_are_kept_verbatim_and_create_an_array() {
    let text = "{\"items\": [123456789012345678901234567890, {\"lr\":\n1e-4}]}";
    let spec = serde_json::from_str::<JobRequest>(text).expect("a valid request").into_spec();
    assert_eq!(spec.array.expect("an array").ranges, [proto::v1::IndexRange { first: 0, last: 1 }]);
    let attached = spec.body.and_then(|body| body.attached).expect("items");
    assert_eq!(attached.items, "123456789012345678901234567890\n{\"lr\": 1e-4}");
}

#[test]
fn a_single_rank_gets_the_rank_variables_only_if_the_request_says_so() {
    for (request, is_auto, is_off) in [
        (json!({}), true, false),
        (json!({ "rank_variables": true }), false, false),
        (json!({ "auto_rank_variables": false }), false, false),
        (json!({ "rank_variables": false }), false, true),
        (json!({ "rank_variables": true, "auto_rank_variables": true }), true, false),
    ] {
        let body = serde_json::from_str::<JobRequest>(&request.to_string()).unwrap().into_spec().body.unwrap();
        assert_eq!((body.auto_rank_variables, body.no_rank_variables), (is_auto, is_off), "{request}");
    }
}
