#!/bin/sh
# Keeps snapshots wherever rclone can: S3, Google Cloud, Azure, SFTP, with encryption if its configuration says so.
#
#   gridkv --snapshot-to 'command:/usr/share/gridkv/to-rclone.sh REMOTE:BUCKET/PREFIX'
set -eu
case $2 in
put) exec rclone rcat "$1/$3" ;;
get) exec rclone cat "$1/$3" ;;
# Status 3 says that there is no such folder.
list) rclone lsf --recursive --files-only "$1/$3" || [ $? = 3 ] ;;
delete) exec rclone deletefile "$1/$3" ;;
*) exit 2 ;;
esac
