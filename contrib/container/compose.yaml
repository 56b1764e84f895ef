# One certmesh node: a primary, a standby or a member. See docs/recipes/certmesh-container.md.
# Name the project in .env. A `name:` here would separate existing nodes from their volumes.
services:
  certmesh:
    image: certmesh:local
    build: {context: ../.., dockerfile: contrib/container/Containerfile}
    hostname: atlas  # the node's name
    network_mode: host
    volumes: ["data:/data"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      test: [CMD, python, -IS, /opt/certmesh/healthcheck.py]
      interval: 60s
      start_period: 30s
    stop_grace_period: 60s  # a primary hands over to a standby while it stops
    restart: unless-stopped

volumes:
  data:
