# The auction with three voters on one machine, for Compose 2.3.3 or later. From the root of the repository:
#
#   FIRST_START=true docker compose --file deploy/replicated/compose.yaml up --build --wait
#   docker compose --file deploy/replicated/compose.yaml up --wait
name: auction

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/Dockerfile
    args: { PACKAGE: replicated-auction, OPTIONS: --bin replicated-auction --features replicated-auction }
  restart: unless-stopped
  stop_grace_period: 20s
  healthcheck:
    test: [CMD, distribute, ready, --cookie-file, replicated-auction-data/cookie]
    interval: 5s
    timeout: 2s
    start_period: 10m

x-environment: &environment
  DISTRIBUTE_VOTERS: auction@node1,auction@node2,auction@node3
  STORE_FILE: /var/lib/replicated-auction/auctions.db
  HTTP_ADDRESS: 0.0.0.0:8080
  # Without it, the nodes create no empty store, even if all volumes are lost.
  FIRST_START: ${FIRST_START:-false}

# The nodes share the cookie in the volume `cluster`, which one of them creates. Each node has its own volume for the store.
services:
  node1:
    <<: *node
    hostname: node1
    environment: { <<: *environment, DISTRIBUTE_NODE_NAME: auction@node1 }
    volumes: ["cluster:/home/replicated-auction", "store1:/var/lib/replicated-auction"]
    ports: ["127.0.0.1:8081:8080"]
  node2:
    <<: *node
    hostname: node2
    environment: { <<: *environment, DISTRIBUTE_NODE_NAME: auction@node2 }
    volumes: ["cluster:/home/replicated-auction", "store2:/var/lib/replicated-auction"]
    ports: ["127.0.0.1:8082:8080"]
  node3:
    <<: *node
    hostname: node3
    environment: { <<: *environment, DISTRIBUTE_NODE_NAME: auction@node3 }
    volumes: ["cluster:/home/replicated-auction", "store3:/var/lib/replicated-auction"]
    ports: ["127.0.0.1:8083:8080"]

volumes:
  cluster:
  store1:
  store2:
  store3:
