//! Option precedence: the command line overrides the environment, which overrides the script.

use super::getopt::{Line, ParsedOption};

/// Groups of options that set the same thing.
const CONFLICTING_OPTIONS: [&[&str]; 5] = [
    &["mem", "mem-per-cpu", "mem-per-gpu"],
    &["cpus-per-task", "cpus-per-gpu"],
    &["exclusive", "oversubscribe"],
    &["requeue", "no-requeue"],
    &["me", "user", "users"],
];
/// Beside `--gres` these name a number of GPUs.
const GPUS: [&str; 3] = ["gpus", "gpus-per-node", "gpus-per-task"];
/// The options whose values add up when one source repeats them.
const ADDING: [&str; 3] = ["mail-type", "container-mounts", "container-env"];

impl Line {
    /// Leaves one of each option: the last, with the earlier values too if they add up.
    pub fn without_repeats(mut self) -> Self {
        for mut option in std::mem::take(&mut self.options) {
            if ADDING.contains(&option.name) {
                let all = self.values(option.name).chain(option.value.as_deref());
                // NONE adds no type of mail, and cancels none.
                let lists: Vec<&str> = all.filter(|list| !list.eq_ignore_ascii_case("none")).collect();
                if !lists.is_empty() {
                    option.value = Some(lists.join(","));
                }
            }
            self.remove(option.name);
            self.options.push(option);
        }
        self
    }

    /// Adds the options of `weaker` that this line does not override, in any spelling.
    pub fn over(self, weaker: Self) -> Self {
        let options: Vec<ParsedOption> = weaker.options.iter().filter_map(|one| self.leaves(one, &weaker)).collect();
        let inherited = options.len() + self.inherited;
        Self { inherited, ..self.behind(Self { options, ..weaker }) }
    }

    /// The part of a weaker option that is not overridden.
    fn leaves(&self, one: &ParsedOption, weaker: &Self) -> Option<ParsedOption> {
        let is_rival = |names: &&[&str]| names.contains(&one.name) && names.iter().any(|name| self.has(name));
        if self.has(one.name) || CONFLICTING_OPTIONS.iter().any(is_rival) {
            return None;
        }
        let has_value = |name: &str| self.value(name).is_some_and(|value| !value.is_empty());
        let stays = match one.name {
            "gres" if self.names_gpus() => {
                let others: Vec<&str> = one.value.as_deref()?.split(',').filter(|it| !is_gpu(it)).collect();
                return (!others.is_empty()).then(|| ParsedOption { name: one.name, value: Some(others.join(",")) });
            }
            // `--gpus-per-task` stays: another count overrides it, but it still determines GPU binding.
            "gpus" | "gpus-per-node" => !self.names_gpus(),
            "qos" => !has_value("priority"),
            "priority" => one.value.is_none() || !has_value("qos"),
            "ntasks" | "ntasks-per-node" => self.agrees_on_tasks(one.name, weaker),
            _ => true,
        };
        stays.then(|| one.clone())
    }

    fn names_gpus(&self) -> bool {
        GPUS.iter().any(|name| self.has(name)) || self.list("gres").iter().any(|one| is_gpu(one))
    }

    /// Whether the weaker line's task count is compatible with this line's task options.
    fn agrees_on_tasks(&self, name: &str, weaker: &Self) -> bool {
        if self.has("ntasks-per-gpu") && (self.names_gpus() || weaker.names_gpus()) {
            return false;
        }
        let number = |name: &str| {
            let value = self.value(name).or_else(|| weaker.value(name))?;
            value.split(['-', ',']).next()?.parse::<u32>().ok()
        };
        let (Some(all), Some(each)) = (number("ntasks"), number("ntasks-per-node")) else { return true };
        match name {
            "ntasks" => !self.has("ntasks-per-node") || number("nodes").is_none_or(|it| all == it.saturating_mul(each)),
            _ => !self.has("ntasks") || all >= number("nodes").unwrap_or(1).saturating_mul(each),
        }
    }
}

/// `gpu`, `gpu:2`, `gres/gpu:a100:2`, `shard:1`.
fn is_gpu(resource: &str) -> bool {
    resource.split([':', '/']).any(|word| word == "gpu" || word == "shard")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::submit_options::SHARED;

    fn line(words: &'static str) -> Line {
        let to_option = |word: &'static str| {
            let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
            ParsedOption { name, value: value.map(str::to_owned) }
        };
        Line { options: words.split_whitespace().map(to_option).collect(), ..Line::default() }
    }

    #[test]
    fn the_command_line_overrides_the_environment_which_overrides_the_script() {
        for option in SHARED {
            let at = |place: &str| Line {
                options: vec![ParsedOption { name: option.long, value: Some(place.to_owned()) }],
                ..Line::default()
            };
            assert_eq!(at("typed").over(at("set")).over(at("script")).list(option.long), ["typed"], "{}", option.long);
            assert_eq!(
                Line::default().over(at("set")).over(at("script")).list(option.long),
                ["set"],
                "{}",
                option.long
            );
        }
    }

    #[test]
    fn a_command_line_option_overrides_conflicting_script_options() {
        for (typed, script, left) in [
            ("gpus=1", "gres=gpu:8 time=5", "time=5"),
            ("gpus=1", "gres=gpu:a100:8,fpga:1", "gres=fpga:1"),
            ("gres=gpu:1", "gpus=8 gpus-per-node=8 gpus-per-task=1", "gpus-per-task=1"),
            ("gpus-per-task=1", "gpus-per-node=8", ""),
            ("gres=none", "gres=gpu:8", ""),
            ("gres=fpga:1", "gpus=2", "gpus=2"),
            ("mem-per-cpu=1G", "mem=64G", ""),
            ("mem=1G", "mem-per-gpu=64G", ""),
            ("cpus-per-gpu=2", "cpus-per-task=16", ""),
            ("oversubscribe", "exclusive", ""),
            ("priority=5", "qos=high", ""),
            ("priority", "qos=high", "qos=high"),
            ("me", "user=bob", ""),
            ("ntasks=1", "ntasks-per-node=8", ""),
            ("ntasks=16", "ntasks-per-node=8", "ntasks-per-node=8"),
            ("ntasks=8", "nodes=2 ntasks-per-node=8", "nodes=2"),
            ("ntasks-per-node=2", "ntasks=16", "ntasks=16"),
            ("ntasks-per-node=2", "nodes=2 ntasks=16", "nodes=2"),
            ("ntasks-per-gpu=1", "ntasks=16 gpus=2", "gpus=2"),
        ] {
            let both = line(typed).over(line(script));
            assert_eq!(both.options[..both.inherited], line(left).options, "{typed} over {script}");
            assert_eq!(both.options[both.inherited..], line(typed).options);
        }
    }
}
