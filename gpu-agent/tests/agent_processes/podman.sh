#!/bin/bash
# Stands in for podman, as far as agents call it. Its containers have this machine's programs, and their images are names. What
# it knows is in the directory above its own. There, the file `version` says what every tag stands for in the registry. Version N
# has the ID sha256:aN and the digest sha256:dN, and sets IMAGE_VERSION.
here=$(cd "$(dirname "$0")/.." && pwd)
mkdir -p "$here/images" "$here/containers"
while [ -e "$here/slow" ]; do sleep 0.02; done
[ ! -e "$here/broken" ] || { echo "storage is not mounted" >&2; exit 125; }
while [[ $1 == --* ]]; do shift; done
last=${*: -1}
image() { echo "$here/images/${1//\//+}"; }

# Makes the file system of a container in namespaces of its own, and becomes its holder.
make='
echo $$ > "$4" && mount -t tmpfs none "$1" && cd "$1" && mkdir proc tmp old dev && chmod 1777 tmp
for dir in /bin /sbin /lib /lib64 /usr /etc; do
    if [ -L $dir ]; then cp -P $dir .; elif [ -e $dir ]; then mkdir .$dir && mount --rbind $dir .$dir; fi
done
mount --rbind /proc proc && mount --rbind /dev dev && cp "$2" .ares-holder && echo of the image > note
touch ".$6" && mount --bind -o ro "$5" ".$6"
pivot_root . old && umount -l old && exec -a /.ares-holder /.ares-holder "$3" "$6"'

case "$1 $2" in
"image inspect")
    version=$(cat "$(image "$last")") || exit 125
    if [[ $3 == *Size* ]]; then echo 7; else echo "a$version sha256:d$version"; fi ;;
"container inspect") cat "$here/containers/$last" ;;
"pull --quiet")
    [[ $last == docker://* ]] || { echo "the transport is left open: $last" >&2; exit 125; }
    last=${last#docker://}
    echo "$last" >> "$here/pulls"
    case "$last" in
    */missing*) echo "Error: reading manifest: manifest unknown" >&2; exit 125 ;;
    */late*) until [ -e "$here/come" ]; do sleep 0.02; done ;;
    */flaky*) [ "$(grep -c flaky "$here/pulls")" -gt 1 ] || { echo "dial tcp: i/o timeout" >&2; exit 125; } ;;
    esac
    version=$(cat "$here/version" 2>/dev/null || echo 1)
    if [[ $last == *@sha256:d* ]]; then
        [ ! -e "$here/pruned" ] || { echo "Error: reading manifest: manifest unknown" >&2; exit 125; }
        version=${last##*@sha256:d}
    fi
    echo "$version" | tee "$(image "$last")" >"$(image "sha256:a$version")" ;;
"import "*) touch "$(image "$last")" ;;
"rmi "*) rm "$(image "$last")" ;;
"info "*) echo "$here" ;;
"ps "*) ls "$here/containers" ;;
"rm "*)
    # It may have ended by itself.
    pid=$(cat "$here/containers/$last" 2>/dev/null) && grep -qsF -- "$last" "/proc/$pid/cmdline" && kill -9 "$pid"
    rm -f "$here/containers/$last" ;;
"run "*)
    while [ "$1" != --volume ]; do shift; done
    # --volume HOLDER:... --volume LOCK:... IMAGE NAME PLACE_OF_LOCK
    name=$6
    root=$(mktemp -d "$here/root.XXXX")
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin OF_IMAGE=yes IMAGE_VERSION="$(cat "$(image "$5")")" setsid unshare --mount \
        bash -c "$make" bash "$root" "${2%%:*}" "$name" "$here/containers/$name" "${4%%:*}" "$7" \
        </dev/null >/dev/null 2>"$here/error" &
    for _ in {1..500}; do
        pid=$(cat "$here/containers/$name" 2>/dev/null) && [ "$(readlink "/proc/$pid/exe")" = /.ares-holder ] && exit 0
        sleep 0.01
    done
    cat "$here/error" >&2
    exit 125 ;;
*) echo "podman $*: not known here" >&2; exit 125 ;;
esac
