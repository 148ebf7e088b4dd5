# Three nodes on one machine, for Compose 2.3.3 or later. Start them from the root of the repository, and ask any of them:
#
#   docker compose --file deploy/compose.yaml up --build
#   curl http://localhost:8081/prices/tea
name: gateway

x-node: &node
  build: { context: .., dockerfile: deploy/Dockerfile }
  restart: unless-stopped
  stop_grace_period: 20s
  healthcheck:
    test: [CMD, distribute, ready]
    interval: 5s

x-environment: &environment
  DISTRIBUTE_SEEDS: node1,node2,node3
  # A majority, so that two nodes become ready without the third.
  DISTRIBUTE_BOOTSTRAP_EXPECT: "2"
  DISTRIBUTE_VOTERS: shop@node1,shop@node2,shop@node3
  DISTRIBUTE_VOTE_DIR: /var/lib/gateway

# The first node creates the file with the cookie in the volume `cluster`. Each node has its own volume for its votes.
services:
  node1:
    <<: *node
    hostname: node1
    environment: { <<: *environment, DISTRIBUTE_NODE_NAME: shop@node1 }
    volumes: ["cluster:/home/gateway", "votes1:/var/lib/gateway"]
    ports: ["127.0.0.1:8081:8080"]
  node2:
    <<: *node
    hostname: node2
    environment: { <<: *environment, DISTRIBUTE_NODE_NAME: shop@node2 }
    volumes: ["cluster:/home/gateway", "votes2:/var/lib/gateway"]
    ports: ["127.0.0.1:8082:8080"]
  node3:
    <<: *node
    hostname: node3
    environment: { <<: *environment, DISTRIBUTE_NODE_NAME: shop@node3 }
    volumes: ["cluster:/home/gateway", "votes3:/var/lib/gateway"]
    ports: ["127.0.0.1:8083:8080"]

volumes:
  cluster:
  votes1:
  votes2:
  votes3:
