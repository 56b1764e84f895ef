# Adds a proxy that uses ACME and a non-root service that reads files. See docs/recipes/certmesh-container.md.
# Link this file as compose.override.yaml, so that every Compose command includes it.
services:
  certmesh:
    volumes: ["wiki-tls:/out"]

  wiki:
    image: nginx:stable
    user: "101:101"
    group_add: ["7642"]  # may read the key, which certmesh writes with --group-readable
    depends_on: [certmesh]  # Podman gives a new volume to the user of the first container that starts
    entrypoint: [sh, /config/nginx.sh]
    volumes:
      - wiki-tls:/tls:ro
      # Not the whole directory, which holds the proxy's credentials.
      - ./example/nginx.sh:/config/nginx.sh:ro
      - ./example/nginx.conf:/config/nginx.conf:ro
    tmpfs: [/tmp]
    read_only: true
    cap_drop: [ALL]
    network_mode: host
    restart: unless-stopped

  proxy:
    image: caddy:2
    command: [caddy, run, --config, /config-files/Caddyfile]
    volumes: ["./example:/config-files:ro", "proxy:/data"]
    env_file: [example/proxy.env]
    # The host name in the ACME directory's URL. Remove this line if your DNS server resolves it.
    extra_hosts: ["${CA_NAME:-ca.home.internal}:${CA_ADDRESS:-127.0.0.1}"]
    network_mode: host
    restart: unless-stopped

volumes:
  wiki-tls:
  proxy:
