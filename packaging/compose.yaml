# Three members on one machine, for development. Create their secret once:
#
#   docker build --tag tenure ..
#   echo "TENURE_CLUSTER_SECRET=$(docker run --rm tenure member secret)" > .env
#   docker compose up --detach
#   docker compose exec n0 tenure status

name: tenure

x-member: &member
  image: tenure
  # The image is only on this machine. One of the same name in a registry is not ours.
  pull_policy: never
  restart: unless-stopped
  # Time for a leader to transfer leadership, and for the member to close its data directory.
  stop_grace_period: 15s

x-environment: &environment
  TENURE_CLUSTER: n0=n0:2380,n1=n1:2380,n2=n2:2380
  TENURE_CLUSTER_SECRET: ${TENURE_CLUSTER_SECRET:?the first lines of compose.yaml show how to create it}
  TENURE_PEER_LISTEN: 0.0.0.0:2380
  # Clients do not use TLS, so the ports below are only open on this machine.
  TENURE_INSECURE: "true"

services:
  n0:
    <<: *member
    build: ..
    environment: {<<: *environment, TENURE_NAME: n0}
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["n0:/data"]
  n1:
    <<: *member
    environment: {<<: *environment, TENURE_NAME: n1}
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["n1:/data"]
  n2:
    <<: *member
    environment: {<<: *environment, TENURE_NAME: n2}
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["n2:/data"]

volumes:
  n0:
  n1:
  n2:
