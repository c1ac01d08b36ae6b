#!/bin/sh
# Runs as a step of a job, and serves one SSH connection on stdin and stdout. $1 is the client's public key.
set -eu

fail() {
  echo "ares: $1" >&2
  exit 1
}

# A shim that supports this variable removes it.
if [ -n "${ARES_KEEP_BACKGROUND-}" ]; then
  echo "ares: an older agent started this job, so background processes end with this connection." >&2
fi

# sshd clears the environment and changes to the home directory. The login script undoes both.
ares_variables=$(
  unset TERM SHLVL SSH_AUTH_SOCK SSH_CLIENT SSH_CONNECTION SSH_ORIGINAL_COMMAND SSH_TTY
  export -p
)

PATH=$PATH:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin
sshd=$(command -v sshd) ||
  fail "the job has no sshd. Install openssh-server on its node or in its image, or use ares exec --pty."
for place in lib/openssh libexec/openssh lib/ssh libexec/ssh libexec; do
  for prefix in "${sshd%/*/*}" /usr; do
    sftp=$prefix/$place/sftp-server
    if [ -x "$sftp" ]; then break 2; fi
  done
done
uid=$(id -u)
# Root's sshd needs this directory, which images lack.
if [ "$uid" = 0 ]; then mkdir -p /run/sshd || :; fi

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
ssh-keygen -q -t ed25519 -N '' -f "$dir/host_key" </dev/null >&2
printf '%s\n' "$1" >"$dir/authorized_keys"
cat >"$dir/login" <<EOF
ares_shell=\$SHELL
$ares_variables
cd $(pwd | sed "s/'/'\\\\''/g; 1s/^/'/; \$s/\$/'/")
if [ -z "\${SSH_ORIGINAL_COMMAND+set}" ]; then exec "\$ares_shell"; fi
exec "\$ares_shell" -c "\$SSH_ORIGINAL_COMMAND"
EOF
# Only this shell's descriptors keep the files, so nothing is left behind if the job is killed.
exec 3<"$dir/host_key" 4<"$dir/authorized_keys" 5<"$dir/login"
rm -rf "$dir"
trap - EXIT

files=/proc/$$/fd
# sshd would read ann@corp.example as a user and a host.
account=$(id -un | tr @ '?')
# sshd closes inherited descriptors, so a shell must remain as its parent.
set -- /bin/sh -c '"$@"; exit' ares-sshd "$sshd" -i -e -f /dev/null -h "$files/3" -o "AuthorizedKeysFile $files/4" \
  -o "AuthenticationMethods publickey" -o "AllowUsers $account" -o "StrictModes no" -o "LogLevel ERROR" \
  -o "ForceCommand exec /bin/sh $files/5" -o "Subsystem sftp $sftp"

# sshd exits unless it can give a terminal to the group tty. That fails in a user namespace, or if devpts does not assign
# the group. A nested namespace then shows the user's own group under that name.
if [ "$uid" != 0 ] && ! { grep -q 4294967295 /proc/self/gid_map && grep -q ' /dev/pts .*gid=' /proc/mounts; } 2>/dev/null &&
  unshare --map-user="$uid" --map-group=tty true 2>/dev/null; then
  exec unshare --map-user="$uid" --map-group=tty "$@"
fi
exec "$@"
