//! Frameworks take LOCAL_RANK as a sign that there is one process per GPU, and then use only one GPU.

use proto::v1;

use super::command::attached_script;

/// Programs that start their own workers, and set the rank variables for them.
const LAUNCHERS: [&str; 11] = [
    "torchrun",
    "torch.distributed.run",
    "torch.distributed.launch",
    "accelerate",
    "accelerate.commands.launch",
    "deepspeed",
    "mpirun",
    "mpiexec",
    "horovodrun",
    "srun",
    "ray",
];

/// The warning for Python without a launcher, as a single rank with several GPUs.
pub fn unused_gpus_hint(spec: &v1::JobSpec) -> Option<String> {
    let shape = spec.shape.as_ref().filter(|shape| shape.nodes <= 1 && shape.ranks_per_node <= 1)?;
    let body = spec.body.as_ref().filter(|body| !body.no_rank_variables && !body.auto_rank_variables)?;
    let lines = attached_script(body).unwrap_or_default().lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = body.argv.iter().map(String::as_str).chain(lines).flat_map(str::split_whitespace);
    let programs: Vec<&str> = words.filter_map(|word| word.rsplit('/').next()).collect();
    let runs_python = programs.iter().any(|word| word.ends_with(".py"))
        || programs.windows(2).any(|pair| pair[0].starts_with("python") && pair[1] == "-m");
    let has_launcher = programs.iter().any(|word| LAUNCHERS.contains(word));
    (shape.gpus_per_rank.max(shape.most_gpus_per_rank) > 1 && runs_python && !has_launcher).then(|| {
        "LOCAL_RANK is set, so frameworks such as Transformers may use only one GPU. Run ares init, or add \
         rank-variables = \"auto\" to ares.toml."
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unused_gpus_hint_appears_only_for_one_python_process_with_several_gpus() {
        for (command, gpus_per_rank, ranks_per_node, auto_rank_variables, warns) in [
            ("uv run finetune.py", 4, 1, false, true),
            ("venv/bin/python3 -m finetune", 4, 1, false, true),
            ("python finetune.py", 4, 1, true, false),
            ("python finetune.py", 1, 1, false, false),
            ("python finetune.py", 2, 2, false, false),
            ("venv/bin/torchrun finetune.py", 4, 1, false, false),
            ("nvidia-smi", 4, 1, false, false),
        ] {
            let shape = Some(v1::Shape { gpus_per_rank, ranks_per_node, ..Default::default() });
            let body = Some(v1::Body { argv: vec![command.to_owned()], auto_rank_variables, ..Default::default() });
            let spec = v1::JobSpec { shape, body, ..Default::default() };
            assert_eq!(unused_gpus_hint(&spec).is_some(), warns, "{command}");
        }
    }
}
