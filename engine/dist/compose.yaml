# A three-node cluster. Build the image with engine/dist/image.sh, then run `podman-compose up` or `docker compose up` here.
# Set these variables in the environment, or in a file named .env:
#
#   GRIDKV_PASSWORD        the password of clients
#   GRIDKV_CLUSTER_SECRET  the secret with which nodes authenticate each other: openssl rand -hex 32
#   ANNOUNCE_HOST          where Sentinel and cluster-aware clients reach this machine (default: 127.0.0.1). Set it if
#                          they run on other machines or in containers.
#
# Each node keeps snapshots on its own volume. To upload them to S3, also set GRIDKV_SNAPSHOT_TO=s3://BUCKET/PREFIX and
# the AWS_* variables below.
x-environment: &environment
  GRIDKV_PASSWORD: "${GRIDKV_PASSWORD:?}"
  GRIDKV_CLUSTER_SECRET: "${GRIDKV_CLUSTER_SECRET:?}"
  # Each node publishes eight core ports, two for each master that it presents.
  GRIDKV_CORE_PORTS_MAX: "4"
  # One day of snapshots on the volume, and one week in S3.
  GRIDKV_SNAPSHOT_EVERY: 6h
  GRIDKV_SNAPSHOT_KEEP: "4"
  GRIDKV_SNAPSHOT_TO: "${GRIDKV_SNAPSHOT_TO:-off}"
  GRIDKV_SNAPSHOT_TO_KEEP: "28"
  AWS_REGION:
  AWS_ACCESS_KEY_ID:
  AWS_SECRET_ACCESS_KEY:
  # For other providers of S3.
  AWS_ENDPOINT:
  AWS_ALLOW_HTTP:

x-node: &node
  image: gridkv
  security_opt: ["seccomp=seccomp.json"]
  stop_grace_period: 90s
  restart: on-failure

services:
  a:
    <<: *node
    hostname: a
    environment:
      <<: *environment
      GRIDKV_NODE_ID: a
      GRIDKV_CLUSTER: "a:7383"
      GRIDKV_JOIN: "b:7383,c:7383"
      GRIDKV_BOOTSTRAP: "true"
      GRIDKV_ANNOUNCE: "${ANNOUNCE_HOST:-127.0.0.1}:7379"
      GRIDKV_CORE_PORTS: "14500"
    ports: ["7379:7379", "14500-14507:14500-14507", "127.0.0.1:7381:7381"]
    volumes: ["data-a:/data"]
  b:
    <<: *node
    hostname: b
    environment:
      <<: *environment
      GRIDKV_NODE_ID: b
      GRIDKV_CLUSTER: "b:7383"
      GRIDKV_JOIN: "a:7383,c:7383"
      GRIDKV_ANNOUNCE: "${ANNOUNCE_HOST:-127.0.0.1}:7479"
      GRIDKV_CORE_PORTS: "14600"
    ports: ["7479:7379", "14600-14607:14600-14607", "127.0.0.1:7481:7381"]
    volumes: ["data-b:/data"]
  c:
    <<: *node
    hostname: c
    environment:
      <<: *environment
      GRIDKV_NODE_ID: c
      GRIDKV_CLUSTER: "c:7383"
      GRIDKV_JOIN: "a:7383,b:7383"
      GRIDKV_ANNOUNCE: "${ANNOUNCE_HOST:-127.0.0.1}:7579"
      GRIDKV_CORE_PORTS: "14700"
    ports: ["7579:7379", "14700-14707:14700-14707", "127.0.0.1:7581:7381"]
    volumes: ["data-c:/data"]

# Compose would take a name of one letter for a Windows drive.
volumes: {data-a: {}, data-b: {}, data-c: {}}
