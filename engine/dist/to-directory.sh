#!/bin/sh
# Stores snapshots in a directory, such as a mount from another machine:
#
#   gridkv --snapshot-to 'command:/usr/share/gridkv/to-directory.sh /mnt/nfs/gridkv'
#
# Use a directory below the mount point. The script does not create it, so that calls fail while the mount is missing.
set -eu
umask 077
cd "$1"
case $2 in
put)
    # A partial file would keep the last free bytes of a full volume.
    trap 'rm -f "./$3~"' EXIT
    mkdir -p "./${3%/*}" && cat >"./$3~" && sync "./$3~" && mv "./$3~" "./$3" && sync "./${3%/*}"
    ;;
get) cat "./$3" ;;
list)
    # A folder that cannot be examined must not look empty.
    if error=$(LC_ALL=C ls -d "./$3/." 2>&1); then
        cd "./$3" && find . -type f
    elif [ "${error##*: }" != "No such file or directory" ]; then
        echo "$error" >&2 && exit 1
    fi
    ;;
delete) rm -f "./$3" && { rmdir -p "${3%/*}" 2>/dev/null || true; } ;;
*) exit 2 ;;
esac
