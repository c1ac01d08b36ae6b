use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::exit::USAGE;
use crate::job::JobArgs;
use crate::settings::Start;

/// Those whose names end in `.sh` are executable.
const FILES: [(&str, &str); 22] = [
    ("train.py", "import sys"),
    ("item.py", "os.environ['ARES_TASK_ITEM']"),
    ("index.py", "os.environ['ARES_TASK_INDEX']"),
    ("fold.py", "os.environ.get('SLURM_ARRAY_TASK_ID', 0)"),
    ("either.py", "if 'SLURM_PROCID' in os.environ: os.environ['SLURM_PROCID']"),
    ("eval.ipynb", "{}"),
    ("plain", "#!/bin/sh\ntrue\n"),
    ("job.sh", "#!/bin/sh\n# $1 is the rate\ncd $(dirname $0)\npython3 train.py\n"),
    ("arguments.sh", "#!/bin/sh\npython3 train.py --lr ${1:-0.1}\n"),
    ("loop.sh", "#!/bin/sh\nfor word; do echo $word; done\n"),
    ("dos.sh", "#!/bin/sh\r\ntrue\r\n"),
    ("mark.sh", "\u{feff}#!/bin/sh\ntrue\n"),
    ("slurm.sh", "#!/bin/sh\n#SBATCH --gres=gpu:2\ntrue\n"),
    ("ares.sh", "#!/bin/sh\n#ARES --gpus 2\ntrue\n"),
    ("module.sh", "#!/bin/bash\nmodule load cuda\n"),
    ("login.sh", "#!/bin/bash -l\nmodule load cuda\n"),
    ("guarded.sh", "#!/bin/bash\nif command -v module; then module load cuda; fi\n"),
    ("conda.sh", "#!/bin/bash\nconda activate t\npython3 train.py\n"),
    ("hook.sh", "#!/bin/bash\neval \"$(conda shell.bash hook)\"\nconda activate t\n"),
    ("trap.sh", "#!/bin/bash\ntrap save USR1\npython3 train.py\n"),
    ("items", "--lr 1\n"),
    ("indexed-items", "--out run-$ARES_TASK_INDEX\n"),
];

/// Lints `ares submit LINE` in a directory with `FILES`, and returns the notes.
fn lint(line: &str) -> Result<Vec<String>, Failure> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in FILES {
        let mode = if name.ends_with(".sh") { 0o755 } else { 0o644 };
        std::fs::write(dir.path().join(name), text).unwrap();
        std::fs::set_permissions(dir.path().join(name), PermissionsExt::from_mode(mode)).unwrap();
    }
    let words = shlex::split(&line.replace("HERE", dir.path().to_str().unwrap())).unwrap();
    let mut args: JobArgs =
        crate::job::parse(["--export=none"].into_iter().chain(words.iter().map(String::as_str))).unwrap();
    args.attach(String::new()).unwrap();
    let spec = args.spec(0, Some(Start::Here)).unwrap();
    let body = spec.body.clone().unwrap();
    let mut typed = vec!["ares".to_owned(), "submit".to_owned()];
    typed.extend(words.into_iter().take_while(|word| word != "--"));
    let job = Submission {
        spec: &spec,
        body: &body,
        scripts: &Scripts::read(&body, dir.path().to_owned()),
        given_variables: &args.given_variables(),
        typed: &typed,
        path: "/usr/bin:/bin".as_ref(),
    };
    check(&job)?;
    Ok(notes(&job))
}

/// The first line of each pair is refused. The second, which follows the refusal's advice or only looks alike, is not.
fn assert_pairs(pairs: &[(&str, &str)]) {
    for (refused, accepted) in pairs {
        let failure = lint(refused).expect_err(refused);
        assert_eq!(failure.code, USAGE, "{refused}");
        assert!(!failure.advice.is_empty(), "{refused}");
        assert!(!format!("{failure:?}").contains("hush"), "{refused}");
        assert_eq!(lint(accepted).map_err(|failure| failure.message), Ok(Vec::new()), "{accepted}");
    }
}

#[test]
fn a_command_that_cannot_start_or_has_nothing_to_do_is_refused() {
    assert_pairs(&[
        ("-- KEY=hush python3 train.py", "-e KEY=hush -- python3 train.py"),
        ("-- 'KEY=a/hush python3 train.py'", "-D /nodes -- lr=1/run.sh"),
        ("-- 'python3 train.py'", "-- '/opt/My App/run'"),
        ("-- 'test runs/go.sh'", "-D /nodes -- 'test runs/go.sh'"),
        ("-- -- true", "-- true --"),
        ("-- cd src", "-- sh -c 'cd src'"),
        ("-- source venv/bin/activate", "-- on-the-nodes"),
        ("-- conda activate t", "-- conda run -n t python3"),
        ("-- job.sh", "-- ./job.sh"),
        ("-- ./plain", "-- sh plain"),
        ("-- ./jb.sh", "-- /nodes/jb.sh"),
        ("-- python3 trian.py", "--hold -- python3 generated.py"),
        ("--upload -- python3 trian.py", "--image python -- python3 in_image.py"),
        ("--input 1:model.pt -- python3 train.py", "--input 1:model.pt --upload -- python3 train.py"),
        ("--input 1:out -- python3 made.py", "--input 1:out -- python3 out/made.py"),
        ("-- python3 eval.ipynb", "-- python3 train.py eval.ipynb"),
        ("-- bash", "--each-line HERE/items -- bash"),
        ("--image debian -- python3 -", "-- python3 -V"),
    ]);
}

#[test]
fn a_script_that_would_go_wrong_in_a_job_is_refused() {
    assert_pairs(&[
        ("-- ./dos.sh", "-- cat ./plain"),
        ("-- bash dos.sh", "-- bash job.sh"),
        ("-- ./mark.sh", "-- ./job.sh"),
        ("-- ./slurm.sh", "-- sh -c ./slurm.sh"),
        ("-- bash ares.sh", "--gpus 1 -- bash ares.sh"),
        ("-- sh -c 'nohup python3 train.py &'", "-- sh -c 'python3 train.py & wait'"),
        ("-- ./module.sh", "-- ./login.sh"),
        ("-- bash module.sh", "-- bash -l module.sh"),
        ("-- bash -c 'module load cuda'", "-- bash -lc 'module load cuda'"),
        ("-- bash -c 'module load cuda; true'", "-- ./guarded.sh"),
        ("-- ./conda.sh", "-- ./hook.sh"),
        ("--signal B:USR1 -- ./trap.sh", "--signal B:USR2 -- ./trap.sh"),
        ("-- sh -c 'cd $SLURM_SUBMIT_DIR'", "-- sh -c 'cd ${SLURM_SUBMIT_DIR:-.}'"),
        ("-- sh -c 'train $SLURM_PROCID'", "-- python3 either.py"),
        ("-- sh -c 'x $SLURM_JOB_ID'", "-e SLURM_JOB_ID=1 -- sh -c 'x $SLURM_JOB_ID'"),
        ("-- sh -c 'echo a >$SLURM_JOB_ID'", "-- sh -c 'echo job $SLURM_JOB_ID'"),
        ("-- sh -c 'x $SLURM_NNODES'", "-- sh -c 'if [ -n \"$SLURM_JOB_ID\" ]; then x $SLURM_NNODES; fi'"),
        ("-- sh -c 'x ${SLURM_JOB_ID}'", "-- sh -c 'x ${ARES_JOB_ID:-$SLURM_JOB_ID}'"),
        ("-- sh -c 'a & b & cd ..'", "-- sh -c 'trap wait EXIT; a &'"),
        ("-- bash -c 'module purge'", "-- bash -c 'module load cuda || true'"),
        ("-- bash -c 'conda activate x'", "-- bash -c 'if x; then . /opt/conda.sh; fi\nconda activate x'"),
        ("-- sh slurm.sh", "-- cat slurm.sh"),
    ]);
}

#[test]
fn tasks_that_would_all_do_the_same_work_are_refused() {
    assert_pairs(&[
        ("--each-line HERE/items -- bash -c 'cd . && sh arguments.sh'", "--each-line HERE/items -- sh arguments.sh"),
        ("--each-line HERE/items -- ./job.sh", "--each-line HERE/items -- ./loop.sh"),
        ("--each-line HERE/items -- sh -c 'python3 train.py'", "--each-line HERE/items -- sh -c 'python3 item.py'"),
        ("--each-line HERE/items -- sh -c 'x \"$@\"'", "--each-line HERE/items -- sh -c 'x \"$@\"' sh"),
        ("--each-line HERE/items -- sh -c 'x $1'", "--each-line HERE/items -- sh -c 'x $0 $1'"),
        ("--each-line HERE/items -- sh -c x", "--each-line HERE/items -- sh -c 'export ARES_TASK_ITEM; x'"),
        ("--each-line HERE/items --image debian -- sh -c x", "--each-line HERE/items --image debian -- x"),
        ("--each-line HERE/items -- python3 train.py {}", "--each-line HERE/items -- python3 train.py '{\"a\":{}}'"),
        ("--each-line HERE/indexed-items -- x", "--each-line HERE/items -- x"),
        ("--array 0-1 -- x --out 'run-$ARES_TASK_INDEX'", "--array 0-1 -- sh -c 'x --out run-$ARES_TASK_INDEX'"),
        (
            "--each-line HERE/items -- sh -c 'f() { x $1; }; f' sh",
            "--each-line HERE/items -- sh -c 'f() { x; }; f $1' sh",
        ),
        ("--array 0-1 -- sh -c 'x --seed='", "--array 0-1 -- sh -c 'x --seed=$(draw) --tag=\"\"'"),
        ("--array 0-1 -- x --seed {}", "-- x --seed {}"),
        ("--array 0-1 -- python3 train.py --seed=", "--array 0-1 -- python3 index.py --prefix="),
        ("--array 0-1 -- x --seed ''", "--array 0-1 -- x"),
        ("--array 0-1 -- python3 fold.py", "-- python3 fold.py"),
        ("--array 0-1 -- sh -c 'x ${SLURM_ARRAY_TASK_ID:-0}'", "-- sh -c 'x ${SLURM_ARRAY_TASK_ID:-0}'"),
    ]);
}

#[test]
fn values_that_would_be_lost_or_misread_are_refused() {
    assert_pairs(&[
        ("-- x '${RANK}.txt'", "-- x '$HOME' '$RANKS'"),
        ("-- x --port '$PORT'", "-- python3 -c 'os.system(\"echo $PORT\")'"),
        ("-- sh -c 'echo $1' x '$RANK'", "-- ssh n1 '$RANK'"),
        ("-- x '$SLURM_PROCID'", "-- x '$SLURM_TMPDIR'"),
        ("-e 'SEED=$ARES_TASK_INDEX' -- x", "-e 'PROMPT=$HOME' -- x"),
        ("--stdout '/o/$ARES_JOB_ID' -- x", "--stdout /o/%j -- x"),
        ("-J 'fold-$SLURM_ARRAY_TASK_ID' -- x", "-J fold -- x"),
        ("-e A=hush,B=2 -- x", "-e A=1,2 -e B=x=1,y=2 -e RUST_LOG=info,hyper=warn -- x"),
        ("-e CUDA_VISIBLE_DEVICES=3 -- x", "-- env CUDA_VISIBLE_DEVICES=3 x"),
        ("-N 2 -e RANK=7 -- x", "-N 2 --rank-variables off -e RANK=7 -- x"),
        ("--rank-variables on -e RANK=7 -- x", "-e RANK=7 -- x"),
        ("--array 1 -e ARES_ARRAY_JOB_ID=5 -- x", "-e ARES_ARRAY_JOB_ID=5 -e ARES_SERVER=x:1 -- x"),
        ("-t '' -- x", "-e A= --upload= -- x ''"),
    ]);
}

#[test]
fn launchers_that_would_not_form_one_group_are_refused() {
    assert_pairs(&[
        ("--ranks-per-node 2 -- uv run torchrun train.py", "-- uv run torchrun train.py"),
        ("--ranks-per-node 2 -- sh -c 'mpirun x'", "--ranks-per-node 2 -- sh -c '[ $RANK != 0 ] || mpirun x'"),
        ("--ranks-per-node 2 -- accelerate launch train.py", "--ranks-per-node 2 -- python3 train.py deepspeed"),
        ("-N2 --gpus-per-node 8 -- accelerate launch x", "-N2 --gpus-per-node 1 -- accelerate launch x"),
        (
            "-N2 --gpus-per-node 8 -- sh -c 'venv/bin/accelerate launch --num-machines=2 x'",
            "-N2 --gpus-per-node 8 -- sh -c 'accelerate launch --machine-rank $NODE_RANK x'",
        ),
    ]);
}

#[test]
fn what_is_often_intended_gets_a_note() {
    for line in ["--array 0-1 -- python3 train.py", "--signal USR1 -- ./trap.sh", "--time-limit= -- x", "-- srun x"] {
        assert_eq!(lint(line).map(|notes| notes.len()).map_err(|failure| failure.message), Ok(1), "{line}");
    }
}
