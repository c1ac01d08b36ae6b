//! Reads and writes a field of a gRPC request as JSON.

use proto::v1;
use serde::de::Error as _;
use serde_json::{Error, Value, from_value, json};

/// An absent value leaves the setting unchanged.
pub(super) enum Field<'a> {
    U32(&'a mut Option<u32>),
    /// Null is 0.
    U64(&'a mut Option<u64>),
    /// 0 is absent.
    Positive(&'a mut u64),
    /// Null is the highest value.
    I32(&'a mut Option<i32>),
    Bool(&'a mut Option<bool>),
    /// Null is empty.
    Text(&'a mut Option<String>),
    List(&'a mut Option<v1::Names>),
    ByType(&'a mut Option<v1::TypeCounts>),
    Bound(&'a mut Option<v1::Bound>),
    /// A limit on waiting jobs, in which 0 is no limit, and the flag that forbids them.
    Pending(&'a mut Option<u64>, &'a mut Option<bool>),
}

/// A limit on waiting jobs from its two fields in gRPC.
pub(super) fn pending_limit(jobs: u64, forbids: bool) -> Option<u64> {
    if forbids {
        return Some(0);
    }
    (jobs > 0).then_some(jobs)
}

impl Field<'_> {
    pub(super) fn get(self) -> Option<Value> {
        Some(match self {
            Field::U32(number) => json!((*number)?),
            Field::U64(number) => json!((*number)?),
            Field::Positive(0) | Field::Pending(None, None) => return None,
            Field::Positive(number) => json!(number),
            Field::I32(Some(i32::MAX)) => Value::Null,
            Field::I32(number) => json!((*number)?),
            Field::Bool(is_on) => json!((*is_on)?),
            Field::Text(text) => json!(text.as_ref()?),
            Field::List(list) => json!(list.as_ref()?.names),
            Field::ByType(types) => json!(types.as_ref()?.counts),
            Field::Bound(bound) => json!(bound.as_ref()?.value),
            Field::Pending(jobs, forbids) => json!(pending_limit(jobs.unwrap_or(0), *forbids == Some(true))),
        })
    }

    pub(super) fn set(self, value: Value) -> Result<(), Error> {
        match self {
            Field::U32(number) => *number = from_value(value)?,
            Field::U64(number) => *number = from_value::<Option<u64>>(value)?.or(Some(0)),
            Field::Positive(_) if value == 0 => return Err(Error::custom("must be at least 1")),
            Field::Positive(number) => *number = from_value(value)?,
            Field::I32(number) => *number = from_value::<Option<i32>>(value)?.or(Some(i32::MAX)),
            Field::Bool(is_on) => *is_on = from_value(value)?,
            Field::Text(text) => *text = Some(from_value::<Option<String>>(value)?.unwrap_or_default()),
            Field::List(list) => *list = Some(v1::Names { names: from_value(value)? }),
            Field::ByType(types) => *types = Some(v1::TypeCounts { counts: from_value(value)? }),
            Field::Bound(bound) => *bound = Some(v1::Bound { value: from_value(value)? }),
            Field::Pending(jobs, forbids) => {
                let limit: Option<u64> = from_value(value)?;
                *jobs = limit.or(Some(0));
                *forbids = (limit == Some(0)).then_some(true);
            }
        }
        Ok(())
    }

    /// With Rust's number formats, from which `schema::request_conventions` takes the bounds.
    pub(super) fn schema(self) -> Value {
        let integer = |format: &str| json!({ "type": "integer", "format": format });
        match self {
            Field::U32(_) => integer("uint32"),
            Field::U64(_) | Field::Bound(_) | Field::Pending(..) => integer("uint64"),
            Field::Positive(_) => json!({ "type": "integer", "format": "uint64", "minimum": 1 }),
            Field::I32(_) => integer("int32"),
            Field::Bool(_) => json!({ "type": "boolean" }),
            Field::Text(_) => json!({ "type": "string" }),
            Field::List(_) => json!({ "type": "array", "items": { "type": "string" } }),
            Field::ByType(_) => json!({ "type": "object", "additionalProperties": integer("uint32") }),
        }
    }
}
