//! `--gpu-bind`: which of a step's GPUs on a node each task sees.

use crate::error::SlurmError;
use crate::options::getopt::Line;
use crate::options::values::GpuOptions;

/// More than a node has tasks, so later masks would never be used.
const MAX_MASKS: usize = 1 << 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum GpuBinding {
    #[default]
    All,
    /// Each task has this many GPUs.
    PerTask(usize),
    /// This many tasks share one GPU.
    Single(usize),
    /// A bit mask for each task; the list repeats.
    Masks(Vec<u128>),
}

impl GpuBinding {
    /// The explicit binding, or the one that `--gpus-per-task` or `--ntasks-per-gpu` implies.
    pub fn from_line(line: &Line) -> Result<Self, SlurmError> {
        if let Some(text) = line.value("gpu-bind").filter(|text| *text != "verbose") {
            return Self::parse(text).ok_or_else(|| SlurmError::new(format!("Invalid --gpu-bind argument: {text:?}")));
        }
        Ok(match (GpuOptions::parse(line)?.per_task, line.number("ntasks-per-gpu")?) {
            (Some(gpus @ 1..), _) => Self::PerTask(gpus as usize),
            (_, Some(tasks @ 1..)) => Self::Single(tasks as usize),
            _ => Self::All,
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let text = text.trim_start_matches("verbose,");
        let count = |text: &str| text.parse::<u16>().ok().filter(|count| *count > 0).map(usize::from);
        match text.split_once(':').unwrap_or((text, "")) {
            // Tasks are not pinned to cores, so no GPU is closer than another.
            ("none" | "closest", "") => Some(Self::All),
            ("per_task", gpus) => count(gpus).map(Self::PerTask),
            ("single", tasks) => count(tasks).map(Self::Single),
            (kind @ ("map_gpu" | "mask_gpu"), list) => {
                let mut masks = Vec::new();
                for item in list.split(',') {
                    let (value, repeat) = item.split_once('*').unwrap_or((item, "1"));
                    let radix = if kind == "mask_gpu" || value.starts_with("0x") { 16 } else { 10 };
                    let value = u128::from_str_radix(value.trim_start_matches("0x"), radix).ok()?;
                    let mask = if kind == "mask_gpu" { value } else { 1u128.checked_shl(value.try_into().ok()?)? };
                    masks.extend(std::iter::repeat_n(mask, count(repeat)?.min(MAX_MASKS - masks.len())));
                }
                Some(Self::Masks(masks))
            }
            _ => None,
        }
    }

    /// The GPUs of the task with this local ID. Empty if the binding names none of `gpus`.
    pub fn select(&self, gpus: &[String], task: usize) -> Vec<String> {
        let is_bound = |position: usize| match self {
            Self::All => true,
            Self::PerTask(each) => position / each == task,
            Self::Single(tasks) => position == task / tasks % gpus.len(),
            Self::Masks(masks) => {
                masks[task % masks.len()].checked_shr(position as u32).is_some_and(|mask| mask & 1 == 1)
            }
        };
        gpus.iter().enumerate().filter(|(position, _)| is_bound(*position)).map(|(_, gpu)| gpu.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_map_gpu_lists_parse_to_a_bounded_number_of_masks() {
        let gpus = ["a".to_owned(), "b".to_owned()];
        for text in crate::fuzz_tests::random_texts(&["1", ",0", ",1*65535", "*", "0x"]) {
            let Some(binding) = GpuBinding::parse(&format!("map_gpu:0{text}")) else { continue };
            assert!(matches!(&binding, GpuBinding::Masks(masks) if masks.len() <= MAX_MASKS), "{text}");
            assert!(binding.select(&gpus, 70_000).len() <= 1, "{text}");
        }
    }
}
