#!/bin/sh
# Stores snapshots in a directory, such as a mount from another machine:
#
#   gridkv --snapshot-to 'command:/usr/share/gridkv/to-directory.sh /mnt/backups'
#
# The script does not create the directory, so that a missing mount cannot fill the local disk.
set -eu
umask 077
cd "$1"
case $2 in
put) mkdir -p "./${3%/*}" && cat >"./$3~" && sync "./$3~" && mv "./$3~" "./$3" && sync "./${3%/*}" ;;
get) cat "./$3" ;;
list) if [ -d "./$3" ]; then cd "./$3" && find . -type f; fi ;;
delete) rm -f "./$3" && { rmdir -p "${3%/*}" 2>/dev/null || true; } ;;
*) exit 2 ;;
esac
