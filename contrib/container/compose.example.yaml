# Adds a proxy that uses ACME and a non-root service that reads files. See docs/containers.md.
#   docker compose -f compose.yaml -f compose.example.yaml up -d
services:
  certmesh:
    volumes: ["wiki-tls:/out"]

  wiki:
    image: nginx:stable
    user: "101:101"
    group_add: ["7642"]  # may read the key, which certmesh writes with --group-readable
    entrypoint: [sh, /config/nginx.sh]
    volumes: ["wiki-tls:/tls:ro", "./example:/config:ro"]
    tmpfs: [/tmp]
    read_only: true
    cap_drop: [ALL]
    network_mode: host
    restart: unless-stopped

  proxy:
    image: caddy:2
    command: [caddy, run, --config, /config-files/Caddyfile]
    volumes: ["wiki-tls:/tls:ro", "./example:/config-files:ro", "proxy:/data"]
    env_file: [{path: example/proxy.env, required: false}]
    network_mode: host
    restart: unless-stopped

volumes:
  wiki-tls:
  proxy:
