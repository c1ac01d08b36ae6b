//! A job whose request is being filled from Slurm's options.

use api_model::request::Input;
use client::job::JobArgs;

#[derive(Default)]
pub struct Draft {
    pub job: JobArgs,
    /// The fields of the request that stronger options have decided, under `ares submit`.
    pub overridden: Vec<String>,
}

/// Sets a field of a draft's request unless it is overridden. Like a flag, it then overrides the site's default.
macro_rules! set {
    ($draft:ident.$field:ident = $value:expr) => {{
        let value = $value;
        if !$draft.overridden.iter().any(|field| field == stringify!($field)) {
            $draft.job.request.$field = value;
            $draft.job.mark_given(stringify!($field));
        }
    }};
}
pub(crate) use set;

impl Draft {
    /// Of several values for a name, the last counts.
    pub fn add_variable(&mut self, name: &str, value: impl ToString) {
        self.job.request.env.push(Input::Value((name.to_owned(), value.to_string())));
    }

    pub fn add_label(&mut self, name: &str, value: impl ToString) {
        self.job.request.label.push(Input::Value((name.to_owned(), value.to_string())));
    }
}

#[cfg(test)]
impl Draft {
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.job.request.env.iter().rev().find_map(|variable| match variable {
            Input::Value((known, value)) if known == name => Some(value.as_str()),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overridden_field_keeps_its_value() {
        let mut draft = Draft { overridden: vec!["nice".to_owned()], ..Draft::default() };
        set!(draft.nice = 5);
        set!(draft.priority = 7);
        assert_eq!([draft.job.request.nice, draft.job.request.priority], [0, 7]);
    }
}
