//! Fields that have one syntax on the command line (`--mem 16GiB`) and another in JSON (`16384`).

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer};

/// clap yields `Text` and serde yields `Value`. The client parses the text in a second step, because its meaning may
/// depend on other flags and on the user's directory, environment and time zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input<T> {
    Text(String),
    Value(T),
}

impl<T> Input<T> {
    /// The text as typed; empty once it is parsed.
    pub fn text(&self) -> &str {
        match self {
            Self::Text(text) => text,
            Self::Value(_) => "",
        }
    }

    /// Replaces the text by its value.
    pub fn parse<E>(&mut self, parse: impl FnOnce(&str) -> Result<T, E>) -> Result<(), E> {
        if let Self::Text(text) = self {
            *self = Self::Value(parse(text)?);
        }
        Ok(())
    }

    /// Like [`Self::parse`], for a flag that is empty unless given.
    pub fn parse_optional<E>(&mut self, parse: impl FnOnce(&str) -> Result<T, E>) -> Result<(), E>
    where
        T: Default,
    {
        self.parse(|text| if text.is_empty() { Ok(T::default()) } else { parse(text) })
    }

    #[track_caller]
    pub(super) fn value(self) -> T {
        match self {
            Self::Value(value) => value,
            Self::Text(_) => panic!("a flag was not parsed: add it to JobArgs::resolve"),
        }
    }
}

impl<T: Default> Default for Input<T> {
    fn default() -> Self {
        Self::Value(T::default())
    }
}

impl<T> From<String> for Input<T> {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Input<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(Self::Value)
    }
}

impl<T: JsonSchema> JsonSchema for Input<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("Input_of_{}", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<T>()
    }
}
