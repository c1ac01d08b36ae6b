//! The settings of tenants and of the policy as clients see them, in one table each.
//!
//! A row gives a setting's flag, its key in the site file, its HTTP field with its schema, its exported form and its
//! feature level. All of them pass a value in one form: the JSON of the HTTP field.

mod field;
mod idle;
pub(crate) mod policy;
pub(crate) mod tenant;

use clap::Arg;
use serde_json::{Map, Value, json};

use crate::request::NewField;
use field::Field;

/// What `none` stores for a size without a maximum: more than any disk holds, and exact in JSON.
pub const UNLIMITED_MIB: u64 = 1 << 40;

/// A request that changes settings.
pub trait Settings: Clone + Default {
    /// In the order of `--help`.
    fn table() -> Vec<Setting<Self>>;
}

/// How a value is written on the command line and in the site file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Word,
    /// Empty for none.
    Name,
    /// Empty or `none` for none.
    Url,
    /// `alice,bob`.
    Names,
    /// `h100:8,a100:4`; empty or `none` for none.
    Counts,
    Switch,
    Number,
    /// `99.9`, for parts per million.
    Percent,
    /// `0.5`, for parts per million; `none` is 1.
    Fraction,
    /// An integer, `any` or `none`.
    Priority,
    /// A number that 0 forbids and `none` lifts.
    CountLimit,
    /// The same for a size.
    SizeLimit,
    /// The same for GPU hours.
    Budget,
    /// A duration with a unit, or `none`. It refuses 0, which would neither forbid nor allow anything.
    TimeLimit,
    /// A duration with a unit; `none` or 0 for none.
    OptionalTime,
    /// A positive duration.
    Time,
    TimeWithUnit,
    TimeOrZero,
    TimeOrNever,
    Lease,
    StallTimeout,
}

impl Syntax {
    /// Whether HTTP takes null for none.
    fn is_nullable(self) -> bool {
        use Syntax::*;
        matches!(
            self,
            Name | Url | Percent | Fraction | Priority | CountLimit | SizeLimit | Budget | TimeLimit | OptionalTime
        )
    }
}

/// One setting of the request `R`.
pub struct Setting<R> {
    /// Such as `--min-run`.
    pub flag: &'static str,
    pub syntax: Syntax,
    /// Its field over HTTP; empty if it has none at the top level.
    pub http_name: &'static str,
    field: fn(&mut R) -> Field<'_>,
    arg: Arg,
    /// Keywords for the schema of the HTTP field, beside its type.
    keywords: Map<String, Value>,
    /// What `none` stands for, if the field cannot say "no limit".
    highest: Option<u64>,
    is_new: bool,
}

impl<R: Settings> Setting<R> {
    fn new(flag: &'static str, syntax: Syntax, field: fn(&mut R) -> Field<'_>) -> Self {
        let key = flag.trim_start_matches('-');
        let arg = Arg::new(key).long(key);
        let arg = match syntax {
            Syntax::Switch => arg.value_parser(clap::value_parser!(bool)),
            Syntax::Number => arg.value_parser(clap::value_parser!(u32)),
            Syntax::Priority => arg.allow_negative_numbers(true),
            _ => arg,
        };
        Self { flag, syntax, http_name: "", field, arg, keywords: Map::new(), highest: None, is_new: false }
    }

    fn help(self, value_name: &'static str, help: &'static str) -> Self {
        self.with_arg(|arg| arg.value_name(value_name).help(help))
    }

    fn with_arg(self, change: impl FnOnce(Arg) -> Arg) -> Self {
        Self { arg: change(self.arg), ..self }
    }

    fn http(self, http_name: &'static str, description: &str) -> Self {
        let setting = Self { http_name, ..self };
        if description.is_empty() { setting } else { setting.keyword("description", description) }
    }

    fn keyword(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.keywords.insert(name.to_owned(), value.into());
        self
    }

    fn none_is(self, highest: u64) -> Self {
        Self { highest: Some(highest), ..self }
    }

    /// A leader of the previous release would drop it, so clients refuse it below the latest feature level.
    fn new_in_this_release(self) -> Self {
        Self { is_new: true, ..self }
    }

    /// Its key in the site file, and the ID of its argument.
    pub fn key(&self) -> &'static str {
        self.flag.trim_start_matches('-')
    }

    pub fn arg(&self) -> Arg {
        self.arg.clone()
    }

    /// `None` if the request leaves the setting unchanged.
    pub fn get(&self, request: &R) -> Option<Value> {
        (self.field)(&mut request.clone()).get()
    }

    pub fn set(&self, request: &mut R, value: Value) -> Result<(), String> {
        let value = if value.is_null() { json!(self.highest) } else { value };
        (self.field)(request).set(value).map_err(|error| error.to_string())
    }

    /// The schema of its HTTP field.
    pub fn schema(&self) -> Value {
        let mut schema = (self.field)(&mut R::default()).schema();
        if self.syntax.is_nullable() {
            schema["type"] = json!([schema["type"], "null"]);
            schema["nullable"] = true.into();
        }
        for (name, value) in &self.keywords {
            schema[name] = value.clone();
        }
        schema
    }
}

/// The first setting in the request that needs the latest feature level.
pub(crate) fn new_field<R: Settings>(request: &R) -> Option<NewField> {
    let is_given = |setting: &Setting<R>| setting.is_new && setting.get(request).is_some();
    R::table().into_iter().find(is_given).map(|setting| NewField { flag: setting.flag, key: setting.http_name })
}
