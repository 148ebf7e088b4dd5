# Three nodes on one machine. Start them from the root of the repository, and ask any of them:
#
#   docker compose --file deploy/compose.yaml up --build
#   curl http://localhost:8081/prices/tea
name: gateway

x-node: &node
  build: { context: .., dockerfile: deploy/Dockerfile }
  restart: on-failure
  stop_grace_period: 20s
  # The first node creates the file with the cookie here.
  volumes: ["cluster:/home/gateway"]
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://localhost:8080/readyz"]
    interval: 5s

x-environment: &environment
  SEEDS: node1,node2,node3
  NODES: "3"

services:
  node1:
    <<: *node
    hostname: node1
    environment: { <<: *environment, NODE_NAME: shop@node1 }
    ports: ["127.0.0.1:8081:8080"]
  node2:
    <<: *node
    hostname: node2
    environment: { <<: *environment, NODE_NAME: shop@node2 }
    ports: ["127.0.0.1:8082:8080"]
  node3:
    <<: *node
    hostname: node3
    environment: { <<: *environment, NODE_NAME: shop@node3 }
    ports: ["127.0.0.1:8083:8080"]

volumes:
  cluster:
