#!/bin/sh
# Stores snapshots in any rclone remote (S3, Google Cloud, Azure, SFTP), encrypted if the remote is configured for that.
#
#   gridkv --snapshot-to 'command:/usr/share/gridkv/to-rclone.sh REMOTE:BUCKET/PREFIX'
set -eu
case $2 in
put) exec rclone rcat "$1/$3" ;;
get) exec rclone cat "$1/$3" ;;
# Exit status 3 means that the folder does not exist.
list) rclone lsf --recursive --files-only "$1/$3" || [ $? = 3 ] ;;
delete) exec rclone deletefile "$1/$3" ;;
*) exit 2 ;;
esac
