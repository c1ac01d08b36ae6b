# shellcheck shell=bash
# The steps of .ci/run, which exports REPO, TARGET, WORK, CLUSTER and ARES_BIN.

source .ci/tools.sh

# Columns: group, name, lane, timeout in seconds, command. The steps of a lane run in this order.
step_table() {
  cat <<'END'
gate       format           rust     120  cargo fmt --all --check
gate       clippy           rust    3600  cargo clippy --workspace --all-targets --locked -- -D warnings
gate       tools            scripts  900  fetch_packages
gate       lint-scripts     scripts  600  .ci/lint-scripts
gate       lint-levels      scripts   60  .ci/lint-levels
gate       guide-cases      scripts   60  jepsen-style-tests/scenario frameworks --list
gate       lint-python      scripts  600  check_python --lint
gate       lint-workflows   scripts  600  lint_workflows
gate       manual           scripts  600  .ci/manual.py
gate       dependencies     scripts  600  .ci/dependencies
gate       build            build   3600  cargo test --workspace --locked --no-run
gate       build-reuse      build    900  check_build_reuse
gate       binary           build     60  check_binary
-          release-build    build   5400  cargo build --release --package cli --locked
gate       tests            tests   3000  run_tests
gate       quickstart       cluster  600  try_quickstart
gate       stored-data      cluster 1200  with_data jepsen-style-tests/released --stored
gate       short-faults     cluster  900  jepsen-style-tests/run short
gate       short-training   cluster  600  try_short_training
gate       data-tests       cluster 3600  with_data run_ignored_tests 'needs ARES_TEST_DATA'
gate       fixed-seeds      cluster  900  simulate_fixed_seeds
simulation sim-cluster      compute 5400  simulate_clusters
simulation sim-federation   compute 3600  simulate_federation
simulation sim-raft         compute 3600  simulate_raft
simulation planted          compute 3600  jepsen-style-tests/run planted
simulation clippy-simulated compute 2400  lint_simulated
simulation estimates        compute 3600  with_data try_estimates
faults     slow-tests       cluster 3600  run_ignored_tests 'in the faults group'
faults     nemesis          cluster 3600  as_root try_nemesis
faults     secure           cluster 1800  jepsen-style-tests/run secure --minutes 0
faults     corrupt          cluster 1200  jepsen-style-tests/run corrupt
faults     replays          cluster 1800  jepsen-style-tests/run replays
faults     powercut         cluster  600  as_root jepsen-style-tests/run powercut --cuts 10
faults     soak             cluster 3600  as_root try_soak
faults     planted-real     cluster 5400  as_root jepsen-style-tests/run planted --real
faults     federation       cluster  800  cluster-scripts/federation check --jobs 30 --restore munich --restore berlin
faults     training         cluster 3600  try_training
faults     disk-loss        cluster 3600  try_disk_loss
faults     serving          cluster 3600  try_serving
faults     noisy-neighbour  cluster  600  jepsen-style-tests/run noisy
faults     laptop           cluster 1800  as_root try_laptop
faults     diagnosis        cluster 3600  try_diagnosis
interfaces digits           cluster  900  env -C examples/digits python3 -m unittest test_digits
interfaces tour             cluster  400  cluster-scripts/tour
interfaces tour-operations  cluster  800  cluster-scripts/tour docs/admin/operations.md
interfaces tour-federation  cluster  400  cluster-scripts/tour docs/admin/federation.md
interfaces journeys         cluster 3000  try_journeys
interfaces python           cluster  900  check_python
interfaces http-fuzz        cluster 1800  crates/web/fuzz
interfaces slurm-programs   cluster 1800  packaging/try-slurm
interfaces skypilot         cluster 2400  as_root try_skypilot
interfaces browser          cluster 1800  crates/web/browser/try
interfaces examples         cluster 3600  examples/try
interfaces frameworks       cluster 3600  as_root jepsen-style-tests/scenario frameworks
interfaces framework-ranks  cluster 3600  as_root try_framework_ranks
interfaces mock-nvml        cluster 1800  as_root try_mock_nvml
interfaces tests-with-tools cluster 3600  as_root run_tests_with_tools
interfaces slurm-comparison cluster 3600  as_root jepsen-style-tests/scenarios/slurm/nightly
interfaces clippy-client    compute 1200  cargo clippy --workspace --bin ares --no-default-features --locked -- -D warnings
interfaces rustdoc          compute 2400  document
release    aarch64          cluster 5400  check_aarch64
release    upgrades         cluster 2400  with_data jepsen-style-tests/released
release    older-releases   cluster 2400  jepsen-style-tests/scenario older-releases
release    mixed-nemesis    cluster 3600  with_data as_root try_mixed_nemesis
release    packages         cluster 1200  packaging/try
release    systemd          cluster  600  as_root packaging/try-systemd
release    pgo-training     cluster  900  jepsen-style-tests/figures training
release    instructions     cluster 1800  with_data count_instructions
release    cargo-install    cluster 5400  try_cargo_install
release    vm               cluster 7200  as_root try_vm
gate       leftovers        last      60  no_process_left
END
}

with_data() {
  if [[ -n ${ARES_TEST_DATA:-} ]]; then "$@"; else echo "SKIPPED: $*, which needs ARES_TEST_DATA"; fi
}

as_root() {
  if ((EUID == 0)); then "$@"; else echo "SKIPPED: $*, which needs root"; fi
}

# Exit code 77 means that it printed SKIPPED.
check_python() {
  python/check "$@" || (($? == 77))
}

lint_workflows() {
  PATH=$PATH:$TARGET/actionlint/bin
  if command -v actionlint >/dev/null ||
    timeout 240 micromamba create --quiet --yes --prefix "$TARGET/actionlint" --channel conda-forge actionlint=1.7; then
    actionlint .github/workflows/*.yml
  else
    echo "SKIPPED: the workflow files, which need actionlint or micromamba"
  fi
}

# Also covers the code of statemachine and gpu-agent that is compiled only without debug assertions.
lint_simulated() {
  cargo clippy --package raft-node --package jepsen-style-tests --lib --examples --features raft-node/simulated,jepsen-style-tests/simulated \
    --config profile.dev.package.statemachine.debug-assertions=false --config profile.dev.package.gpu-agent.debug-assertions=false \
    --locked -- -D warnings
}

# With the variables that `cargo clippy` sets, cargo reuses the metadata of that step.
document() {
  RUSTC_WORKSPACE_WRAPPER=$(rustc --print sysroot)/bin/clippy-driver CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
}

check_build_reuse() {
  local package
  is_fresh build --workspace --bin ares --example faults
  is_fresh build --workspace --bin ares
  for package in $(cargo tree --workspace --depth 0 --prefix none --locked | cut -d ' ' -f 1); do
    is_fresh test --package "$package" --no-run
  done
  if cargo tree --package client --package slurm --prefix none --locked | grep '^statemachine '; then
    echo "client or slurm depends on statemachine, so every edit there would rebuild it"
    return 1
  fi
}

is_fresh() {
  cargo "$@" --quiet --locked --message-format json | awk '/"fresh":false/ { exit 1 }' && return
  echo "cargo $* does not reuse the workspace's build: see crates/workspace-hack"
  return 1
}

check_binary() {
  echo "ares is position-independent (ELF type 3)."
  (($(od -An -tu2 -j16 -N2 "$TARGET/debug/ares") == 3))
  echo "jepsen-style-tests/help.txt is current."
  COLUMNS=100 "$TARGET/debug/examples/faults" --help </dev/null 2>&1 | diff - <(jepsen-style-tests/run --help)
}

run_tests() {
  has_prometheus || echo "SKIPPED: the tests of metrics, alerts and Grafana, which need Prometheus"
  ARES_BIN=$TARGET/debug/ares cargo test --workspace --locked --no-fail-fast
  (($(count_tests passed "$WORK/tests.log") > 0))
}

# The gate's tests skip what needs a missing program. Here none may be missing, and the output is not captured, so that
# the summary lists whatever else was skipped.
run_tests_with_tools() {
  install_packages busybox-static curl e2fsprogs etcd-client fish git iptables make openssl podman runc zsh
  # fetch_packages provides these, but does not fail without them.
  hash haproxy ip keyctl mksquashfs mpicc.mpich mpicc.openmpi nginx prometheus promtool skopeo ssh sshd
  faketime_library
  ARES_BIN=$TARGET/debug/ares RUST_TEST_NOCAPTURE=1 cargo test --workspace --locked --no-fail-fast
}

# Runs the tests that are ignored for this reason.
run_ignored_tests() {
  local -a names
  mapfile -t names < <(find {.,crates}/*/tests -name '*.rs' -exec \
    sed -n '/#\[ignore = "'"$1"'"\]/,/fn /s/^.*fn \([a-z0-9_]*\).*/\1/p' {} +)
  ((${#names[@]} > 0))
  cargo test --workspace --tests --locked --no-fail-fast -- --ignored "${names[@]}" 2>&1 | tee -- "$WORK/ignored-tests"
  echo "${#names[@]} tests were selected."
  [[ $(count_tests passed "$WORK/ignored-tests") -eq ${#names[@]} ]]
}

# Usage: count_tests passed|failed LOG...
count_tests() {
  sed -n "s/^test result: .* \([0-9]*\) $1;.*/\1/p" "${@:2}" | awk '{ sum += $1 } END { print sum + 0 }'
}

simulate_fixed_seeds() {
  "$TARGET/debug/examples/faults" sim --seed 4 --seeds 5
  "$TARGET/debug/examples/faults" sim --tier federation --seeds 8
}

# The first 300 seeds must reach every coverage condition.
simulate_clusters() {
  jepsen-style-tests/run sim --seeds 300 --jobs 2
  jepsen-style-tests/run sim --seed "$(date +%s)" --seeds 400 --wall-seconds 40 --jobs 2
}

simulate_federation() {
  local seed
  jepsen-style-tests/run sim --tier federation --seeds 100 --jobs 2
  # Regression seeds: a restore accepted the wrong result.
  for seed in 1082 1302 1475 1542 1755 1763 1821 1849 1899; do
    jepsen-style-tests/run sim --tier federation --seed "$seed" --seeds 1
  done
}

simulate_raft() {
  jepsen-style-tests/run sim --tier raft --replay jepsen-style-tests/corpus/raft
  jepsen-style-tests/run sim --tier raft --seed "$(date +%s)" --seeds 40 --wall-seconds 45 --jobs 2
}

# Uses the simulator's packages, features and settings, to reuse its optimised planner.
try_estimates() {
  CARGO_INCREMENTAL=0 cargo test --config jepsen-style-tests/simulation.toml --package jepsen-style-tests --package trace-simulator \
    --features jepsen-style-tests/simulated,jepsen-style-tests/planted --test estimates --locked -- --ignored --nocapture
}

# Runs it twice, in a directory with a space in its name, and then the commands that it suggests.
try_quickstart() {
  # Even idle, unoptimised replicas take CPU time from the other steps.
  trap 'cluster-scripts/down --dir "$CLUSTER"' EXIT
  for _ in 1 2; do
    cluster-scripts/quickstart --dir "$CLUSTER" 2>&1 | tee -- "$WORK/quickstart"
    has 'test accuracy 9[5-9]'
    has 'SUCCEEDED, attempt 1, fencing token [1-9]'
  done
  sed -n '/^== Result/,$p' "$WORK/quickstart" >"$WORK/ending"
  (($(wc -l <"$WORK/ending") < 24))
  # The dashboard would run until interrupted.
  bash -ec "$(sed -n '/ares open/d; s/^  //p' "$WORK/ending")" 2>&1 | tee -- "$WORK/quickstart"
  has '^SIGKILL'
  sed -i '1,/^SIGKILL/d' "$WORK/quickstart"
  has 'SUCCEEDED (attempt 1,'
}

has() {
  grep -q -- "$1" "$WORK/quickstart" && return
  echo "no line matches: $1"
  return 1
}

# With no time to fill, each kind of fault is injected until it takes effect. The run fails if one never does.
try_nemesis() {
  local out=$TARGET/fault-runs/nemesis
  install_packages e2fsprogs strace
  jepsen-style-tests/run nemesis --minutes 0 --seed "$(date +%s)" --out "$out"
  jepsen-style-tests/run recheck "$out"
  jepsen-style-tests/run edn "$out" >"$out/history.edn"
  [[ -s $out/history.edn ]]
  jepsen-style-tests/run nemesis --minutes 0 --pairs --faults kill-leader,restart-leader,kill-agent
}

try_mixed_nemesis() {
  install_packages e2fsprogs strace
  jepsen-style-tests/scenarios/upgrades/mixed-nemesis
}

# One round, whose kind depends on the seed.
try_soak() {
  local seed
  seed=$(date +%s)
  install_packages e2fsprogs strace
  jepsen-style-tests/run soak --hours 0.001 --seed "$seed" --dir "$TARGET/fault-runs/soak-$seed"
}

try_laptop() {
  install_packages curl rsync
  jepsen-style-tests/scenario laptop
}

try_short_training() {
  jepsen-style-tests/run training --backend ring --grace 24 --outage 20 \
    --launchers tee make srun mpirun --interruptions replica-outage preemption crashed-rank
}

# The run prints SKIPPED for whatever could not be installed.
try_training() {
  install_packages make podman runc || true
  if [[ -z ${ARES_TRAINING_ENV:-} ]] && install_torch "$TARGET/training"; then
    export ARES_TRAINING_ENV=$TARGET/training
  fi
  jepsen-style-tests/run training --fence-after 30
}

try_journeys() {
  install_packages ufw || true
  if [[ -z ${ARES_TRAINING_ENV:-} ]] && install_torch "$TARGET/training"; then
    export ARES_TRAINING_ENV=$TARGET/training
  fi
  jepsen-style-tests/scenario journeys
}

try_disk_loss() {
  # PyPI's torch comes with gigabytes of CUDA libraries.
  if install_torch "$TARGET/training"; then
    "$TARGET/training/bin/python3" -m venv --system-site-packages "$WORK/frameworks"
  else
    python3 -m venv "$WORK/frameworks"
  fi
  "$WORK/frameworks/bin/pip" install --quiet accelerate deepspeed lightning transformers
  "$WORK/frameworks/bin/python" -B jepsen-style-tests/scenario disk-loss
}

try_framework_ranks() {
  python3 -m venv "$WORK/ranks"
  DS_BUILD_OPS=0 "$WORK/ranks/bin/pip" install --quiet accelerate deepspeed 'jax[cpu]' lightning mpi4py mpich ray torch
  ARES_FRAMEWORKS=$WORK/ranks cargo test --package gpu-agent --test agent_processes --locked frameworks
}

# Unlike the real server, the stub drops its requests on SIGTERM, so it shows whether Ares drained it first.
try_serving() {
  python3 -m venv "$WORK/serving"
  "$WORK/serving/bin/pip" install --quiet 'transformers[serving]'
  "$WORK/serving/bin/python" -B jepsen-style-tests/scenario serving --stub
  "$WORK/serving/bin/python" -B jepsen-style-tests/scenario serving
}

try_diagnosis() {
  python3 -m venv "$WORK/torch"
  "$WORK/torch/bin/pip" install --quiet torch
  "$WORK/torch/bin/python" jepsen-style-tests/scenario diagnosis
}

# Without the library, the scenario prints SKIPPED.
try_mock_nvml() {
  local python=python3
  if [[ -n ${ARES_TEST_MOCK_NVML:-} ]]; then
    install_packages podman runc
    python3 -m venv "$WORK/yaml"
    "$WORK/yaml/bin/pip" install --quiet pyyaml
    python=$WORK/yaml/bin/python
  fi
  "$python" -B jepsen-style-tests/scenario mock-nvml
}

# Links ares, and runs it under emulation. The container holder has assembly code, and is run on its own.
check_aarch64() {
  local target=aarch64-unknown-linux-gnu built
  if [[ ! -d $(rustc --print target-libdir --target "$target") ]] ||
    ! { hash aarch64-linux-gnu-gcc qemu-aarch64 || install_packages gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user; }; then
    echo "SKIPPED: aarch64, which needs rustup target add $target, gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user"
    return
  fi
  built=$(CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    cargo build --workspace --bin ares --locked --target "$target" --message-format json-render-diagnostics)
  built=$(sed -n 's|.*"out_dir":"\([^"]*/gpu-agent-[^"]*\)".*|\1|p' <<<"$built")
  : >"$WORK/holder.lock"
  timeout 60 qemu-aarch64 "$built/holder" probe "$WORK/holder.lock"
  jepsen-style-tests/scenario aarch64 "$TARGET/$target/debug/ares"
}

# Debian 12's valgrind lacks pidfd_open, which the agent needs.
count_instructions() {
  local last_release=7299f56c
  PATH=$TARGET/valgrind/bin:$PATH
  if [[ $ARES_BIN != */release/ares ]]; then
    echo "SKIPPED: the instruction counts, which need --release"
  elif ! command -v micromamba >/dev/null; then
    echo "SKIPPED: the instruction counts, which need micromamba for valgrind"
  else
    [[ -d $TARGET/valgrind ]] || micromamba create --quiet --yes --prefix "$TARGET/valgrind" --channel conda-forge valgrind=3.27
    xz --decompress --stdout "$ARES_TEST_DATA/released/$last_release/ares-x86_64-linux.xz" >"$WORK/last-release"
    chmod +x "$WORK/last-release"
    jepsen-style-tests/figures instructions "$WORK/last-release" "$ARES_BIN"
  fi
}

# `cargo install --git` takes any crate in the target directory for current, even one of an earlier commit.
try_cargo_install() {
  cargo build --release --package cli --locked
  CARGO_TARGET_DIR=$TARGET packaging/try --cargo-install
}

try_skypilot() {
  install_packages openssh-server rsync
  jepsen-style-tests/scenarios/frameworks/skypilot "$TARGET/skypilot"
}

try_vm() {
  env -u ARES_BIN packaging/build --out "$WORK/packages"
  packaging/try-vm "$WORK"/packages/*.deb
}

# Processes of programs built here, or with the example as working directory: one line each.
our_processes() {
  QUOTING_STYLE=literal stat -c %N /proc/[0-9]*/exe /proc/[0-9]*/cwd 2>/dev/null |
    grep -F -e "/exe -> $TARGET/" -e "/cwd -> $REPO/examples/digits" | sort || true
}

no_process_left() {
  cluster-scripts/down --dir "$CLUSTER" --purge
  our_processes >"$WORK/after"
  if grep -v -x -F -f "$WORK/before" "$WORK/after"; then
    echo "these processes were left behind"
    return 1
  fi
}
