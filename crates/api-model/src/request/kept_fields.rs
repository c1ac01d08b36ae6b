//! Changes of a priority class or a partition that leave the omitted fields as they are.
//!
//! A client fills those fields with the values that it has read, since a leader of the previous release replaces the whole
//! object. The leader fills them again, so that concurrent changes all count.

use proto::v1;

/// A message whose request names the fields to keep.
pub trait KeepsFields: Sized {
    /// Copies the field from `present`. Returns false if there is no such field.
    fn keep_field(&mut self, field: &str, present: &Self) -> bool;

    /// Fails with the first name that is no field.
    fn keep_fields<'a>(&mut self, fields: &'a [String], present: &Self) -> Result<(), &'a str> {
        match fields.iter().find(|field| !self.keep_field(field, present)) {
            Some(unknown) => Err(unknown),
            None => Ok(()),
        }
    }
}

impl KeepsFields for v1::Priority {
    fn keep_field(&mut self, field: &str, present: &Self) -> bool {
        let Self { name: _, value, tenants, preempts, preemptible, across_tenants } = present.clone();
        match field {
            "value" => self.value = value,
            "tenants" => self.tenants = tenants,
            "preempts" => self.preempts = preempts,
            "preemptible" => self.preemptible = preemptible,
            "across_tenants" => self.across_tenants = across_tenants,
            _ => return false,
        }
        true
    }
}

impl KeepsFields for v1::Partition {
    fn keep_field(&mut self, field: &str, present: &Self) -> bool {
        let Self { name: _, nodes: _, constraint, default_limit_ms, max_limit_ms, is_default, tenants, owners } =
            present.clone();
        match field {
            "constraint" => self.constraint = constraint,
            "default_limit_ms" => self.default_limit_ms = default_limit_ms,
            "max_limit_ms" => self.max_limit_ms = max_limit_ms,
            "is_default" => self.is_default = is_default,
            "owners" => self.owners = owners,
            "tenants" => self.tenants = tenants,
            _ => return false,
        }
        true
    }
}

/// The names of the fields that a change omits.
#[derive(Debug, Default)]
pub struct OmittedFields(pub Vec<String>);

impl OmittedFields {
    /// The given value. Without one, it notes the field and returns the default.
    pub fn given_or_default<T: Default>(&mut self, field: &str, given: Option<T>) -> T {
        if given.is_none() {
            self.0.push(field.to_owned());
        }
        given.unwrap_or_default()
    }

    /// Fills the omitted fields from the object as it is now, if it exists. Returns their names.
    pub fn fill<T: KeepsFields>(self, object: &mut T, present: Option<&T>) -> Vec<String> {
        if let Some(present) = present {
            object.keep_fields(&self.0, present).expect("the names are those of the message's fields");
        }
        self.0
    }
}

/// The settings of a priority class that a command or an HTTP request gives.
#[derive(Debug)]
pub struct PrioritySettings {
    pub value: Option<i32>,
    pub tenants: Option<Vec<String>>,
    pub preempts: Option<bool>,
    pub preemptible: Option<bool>,
    pub across_tenants: Option<bool>,
}

impl PrioritySettings {
    /// The class after the change, and the fields that it keeps from the one of this name in `existing`.
    pub fn into_class(self, name: String, existing: &[v1::Priority]) -> (v1::Priority, Vec<String>) {
        let present = existing.iter().find(|class| class.name == name);
        let mut omitted = OmittedFields::default();
        let mut class = v1::Priority {
            name,
            value: omitted.given_or_default("value", self.value),
            tenants: omitted.given_or_default("tenants", self.tenants),
            preempts: omitted.given_or_default("preempts", self.preempts),
            preemptible: omitted.given_or_default("preemptible", self.preemptible),
            across_tenants: omitted.given_or_default("across_tenants", self.across_tenants),
        };
        let keep = omitted.fill(&mut class, present);
        (class, keep)
    }
}
