# shellcheck shell=bash
# Installs the programs that the checks need. Sourced by steps.sh.

has_prometheus() {
  prometheus --version >/dev/null 2>&1 && promtool --version >/dev/null 2>&1
}

faketime_library() {
  compgen -G "$TARGET/debian/usr/lib/*/faketime/libfaketimeMT.so.1"
}

# Prometheus checks the metrics, alerts and Grafana dashboard, and libfaketime skews clocks. Servers are only unpacked,
# because installing them would start a service. Tests skip what is unavailable.
fetch_packages() {
  command -v apt-get >/dev/null || return 0
  local -a get=(timeout 90 apt-get -qq -o APT::Sandbox::User="$(id -un)") unpack=() install=()
  local package
  # promtool is a package of its own from Debian 13 on.
  has_prometheus || unpack+=(prometheus promtool)
  faketime_library >/dev/null || unpack+=(libfaketime)
  command -v shellcheck >/dev/null || unpack+=(shellcheck)
  command -v nginx >/dev/null || unpack+=(nginx)
  command -v keyctl >/dev/null || install+=(keyutils)
  command -v mpicc.openmpi >/dev/null || install+=(openmpi-bin libopenmpi-dev)
  command -v mpicc.mpich >/dev/null || install+=(mpich libmpich-dev libpmi2-0-dev)
  command -v mksquashfs >/dev/null || install+=(squashfs-tools)
  command -v skopeo >/dev/null || install+=(skopeo)
  command -v ip >/dev/null || install+=(iproute2)
  command -v nft >/dev/null || install+=(nftables)
  command -v ssh >/dev/null || install+=(openssh-client)
  command -v sshd >/dev/null || unpack+=(openssh-server openssh-sftp-server)
  command -v haproxy >/dev/null || unpack+=(haproxy)
  ((${#unpack[@]} + ${#install[@]} > 0)) || return 0
  mkdir -p -- "$WORK/debs" "$TARGET/debian"
  cd -- "$WORK/debs" || return
  if [[ $EUID -eq 0 ]]; then
    "${get[@]}" update || return 0
    # The libraries of the unpacked servers.
    mapfile -t -O "${#install[@]}" install < <(apt-cache depends nginx haproxy openssh-server | awk '$1 == "Depends:" && $2 ~ /^lib/ { print $2 }')
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends --no-upgrade "${install[@]}" >/dev/null || true
  fi
  for package in "${unpack[@]}"; do "${get[@]}" download "$package" || true; done
  find . -name '*.deb' -exec dpkg-deb --extract {} "$TARGET/debian" ';'
  # A server that lacks a library counts as missing.
  for package in "$TARGET"/debian/usr/sbin/{nginx,haproxy}; do "$package" -v >/dev/null 2>&1 || rm -f -- "$package"; done
  package=$TARGET/debian/usr/sbin/sshd
  # From OpenSSH 9.8 on, sshd runs only when installed.
  if ! "$package" -V 2>/dev/null || [[ -e $TARGET/debian/usr/lib/openssh/sshd-session ]]; then rm -f -- "$package"; fi
}

# Usage: install_packages PACKAGE... Installs those that are missing, which needs root. Other distributions than Debian's
# relatives must bring the programs themselves.
install_packages() (
  command -v apt-get >/dev/null || return 0
  local -a missing=()
  local package
  for package; do
    [[ $(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || missing+=("$package")
  done
  ((${#missing[@]} > 0)) || return 0
  # Lanes run concurrently, and apt does not wait for its own lock.
  exec 9>"$WORK/apt.lock"
  ((EUID == 0)) && flock 9 && timeout 90 apt-get -qq update &&
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends "${missing[@]}" >/dev/null
)

# Usage: install_torch DIR. Installs torch and its launchers. conda-forge has a build without CUDA's libraries.
install_torch() {
  local -a packages=(python=3.12 pytorch-cpu=2.13 accelerate=1.13 uv=0.12 'libblas=*=*openblas')
  [[ -e $1/installed && $(<"$1/installed") == "${packages[*]} deepspeed lightning" ]] && return
  rm -rf -- "$1"
  timeout 900 micromamba create --quiet --yes --no-pyc --prefix "$1" --channel conda-forge "${packages[@]}" &&
    DS_BUILD_OPS=0 "$1/bin/python3" -m pip install --quiet --no-compile deepspeed lightning &&
    "$1/bin/python3" -c 'import accelerate, torch' && echo "${packages[*]} deepspeed lightning" >"$1/installed"
}
