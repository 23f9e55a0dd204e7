# Three nodes on one machine that learn to read digits together. In the repository's directory:
#
#     docker compose -f deploy/compose.yaml up --build
#     docker compose -f deploy/compose.yaml exec one p2pnode status
#
# They find each other by multicast DNS in Compose's private network, so an open swarm is safe here.
# Nodes on several machines join by invitation (docs/how-to/deployment.md).

name: p2pnode

x-node: &node
  image: p2pnode
  build:
    context: ..
    dockerfile: deploy/Containerfile
  restart: on-failure
  stop_grace_period: 60s
  mem_limit: 2g
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  one:
    <<: *node
    command: ["run", "--open", "--swarm", "compose", "--shard-index", "0", "--shard-count", "3"]
    volumes: ["one:/data"]
  two:
    <<: *node
    command: ["run", "--open", "--swarm", "compose", "--shard-index", "1", "--shard-count", "3"]
    volumes: ["two:/data"]
  three:
    <<: *node
    command: ["run", "--open", "--swarm", "compose", "--shard-index", "2", "--shard-count", "3"]
    volumes: ["three:/data"]

volumes:
  one:
  two:
  three:
