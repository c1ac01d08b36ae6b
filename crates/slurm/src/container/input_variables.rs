//! `PYXIS_CONTAINER_*`: defaults for the options of the same names, below the command line and `#SBATCH` lines.

use super::options::{is_option, names_container};
use crate::error::SlurmError;
use crate::options::getopt::{Arity, Line, ParsedOption, Support};
use crate::options::submit_options::SHARED;
use crate::options::values::export_items;

/// Flags and their opposites.
const OPPOSITES: [[&str; 2]; 5] = [
    ["container-entrypoint", "no-container-entrypoint"],
    ["container-mount-home", "no-container-mount-home"],
    ["container-remap-root", "no-container-remap-root"],
    ["container-writable", "container-readonly"],
    ["container-readonly", "container-writable"],
];
/// Slurm's own options, for OCI bundles.
const NOT_OF_PYXIS: [&str; 2] = ["container-id", "container-type"];

/// Adds the options that the variables set.
pub fn with_input_variables(line: Line) -> Result<Line, SlurmError> {
    apply(line, |name| std::env::var(name).ok())
}

fn apply(line: Line, environment: impl Fn(&str) -> Option<String>) -> Result<Line, SlurmError> {
    // pyxis reads them from the environment of the tasks.
    let export = export_items(line.value("export").unwrap_or("ALL"));
    let variable = |option: &str| {
        let name = format!("PYXIS_{}", option.to_uppercase().replace('-', "_"));
        let assigned = export.iter().rev().find_map(|word| word.strip_prefix(&name)?.strip_prefix('='));
        let is_exported = export.iter().any(|word| word.eq_ignore_ascii_case("all") || *word == name);
        assigned.map(str::to_owned).or_else(|| environment(&name).filter(|_| is_exported)).filter(|it| !it.is_empty())
    };
    let (mut extended, mut refusal) = (line.clone(), None);
    for option in SHARED.iter().filter(|option| option.takes == Arity::Value && is_option(option.long)) {
        let name = option.long;
        let Some(value) = variable(name).filter(|_| !line.has(name) && !NOT_OF_PYXIS.contains(&name)) else { continue };
        if let Support::No(advice) = option.here {
            refusal =
                Some(SlurmError::new(format!("--{name}, set by its PYXIS_ variable, is not supported: {advice}")));
        }
        extended.set(name, value);
    }
    for [on, off] in OPPOSITES {
        let name = match variable(on).filter(|_| !extended.has(on) && !extended.has(off)).as_deref() {
            Some("1" | "true" | "y" | "yes") => on,
            Some("0" | "false" | "n" | "no") => off,
            _ => continue,
        };
        extended.options.push(ParsedOption { name, value: None });
    }
    if names_container(&extended) { refusal.map_or(Ok(extended), Err) } else { Ok(line) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The options that the variables add, without their prefix. `None` = refused.
    fn added(options: &[(&'static str, &str)], variables: &str) -> Option<String> {
        let mut line = Line::default();
        options.iter().for_each(|(name, value)| line.set(name, value));
        let environment = |name: &str| {
            let name = name.strip_prefix("PYXIS_CONTAINER_")?;
            variables.split(' ').find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };
        let names: Vec<_> = apply(line, environment).ok()?.options[options.len()..].iter().map(|it| it.name).collect();
        Some(names.join(" ").replace("container-", ""))
    }

    #[test]
    fn pyxis_variables_are_defaults_for_container_options() {
        let typed = [("container-image", "a"), ("no-container-remap-root", "")];
        for (options, variables, expected) in [
            (&[][..], "ENV=A IMAGE=a MOUNTS=/a NAME=n SAVE=s WORKDIR=/", Some("env image mounts name save workdir")),
            (
                &[],
                "NAME=n ENTRYPOINT=y MOUNT_HOME=0 WRITABLE=no READONLY=0",
                Some("name entrypoint no-mount-home readonly"),
            ),
            (&typed, "IMAGE=b REMAP_ROOT=1 MOUNT_HOME=perhaps", Some("")),
            (&typed, "UNSHARE=net", None),
            (&[], "IMAGE= MOUNTS=/a UNSHARE=net", Some("")),
            (&[("export", "NONE")], "IMAGE=a", Some("")),
            (&[("export", "PYXIS_CONTAINER_IMAGE=a")], "MOUNTS=/a", Some("image")),
        ] {
            assert_eq!(added(options, variables).as_deref(), expected, "{variables}");
        }
    }
}
