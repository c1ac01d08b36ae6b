//! Records which of the site's job defaults the user's flags override. A parsed `JobRequest` cannot tell `--nice 0`
//! from no flag.

use api_model::request::site_defaults::explicit_options;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

#[derive(Clone, Debug)]
pub(super) struct ExplicitOptions(pub Vec<String>);

impl FromArgMatches for ExplicitOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let ids = matches.ids().map(clap::Id::as_str);
        let set: Vec<&str> = ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine)).collect();
        Ok(Self(explicit_options(&|field| set.contains(&field))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ExplicitOptions {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
