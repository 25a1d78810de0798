# A three-node cluster. Build the image with engine/dist/image.sh, then run `podman-compose up` or `docker compose up` here.
#
# Cluster-aware clients use each node's core ports (two per core from 14500 on), so run them on this network. To serve
# them from outside, give each node its own GRIDKV_ANNOUNCE and GRIDKV_CORE_PORTS, and publish those ports unchanged.
x-secrets: &secrets
  GRIDKV_PASSWORD: "${GRIDKV_PASSWORD:?}"
  # The secret with which nodes authenticate each other. Generate it with `openssl rand -hex 32`.
  GRIDKV_CLUSTER_SECRET: "${GRIDKV_CLUSTER_SECRET:?}"

x-node: &node
  image: gridkv
  security_opt: ["seccomp=seccomp.json"]
  stop_grace_period: 90s
  restart: on-failure

services:
  a:
    <<: *node
    hostname: a
    environment: {<<: *secrets, GRIDKV_NODE_ID: a, GRIDKV_CLUSTER: "a:7383", GRIDKV_JOIN: "b:7383,c:7383", GRIDKV_BOOTSTRAP: "true"}
    ports: ["7379:7379", "127.0.0.1:7381:7381"]
    volumes: ["a:/data"]
  b:
    <<: *node
    hostname: b
    environment: {<<: *secrets, GRIDKV_NODE_ID: b, GRIDKV_CLUSTER: "b:7383", GRIDKV_JOIN: "a:7383,c:7383"}
    volumes: ["b:/data"]
  c:
    <<: *node
    hostname: c
    environment: {<<: *secrets, GRIDKV_NODE_ID: c, GRIDKV_CLUSTER: "c:7383", GRIDKV_JOIN: "a:7383,b:7383"}
    volumes: ["c:/data"]

volumes: {a: {}, b: {}, c: {}}
