# postseal with its embedded database, for a TLS proxy on the same host. See docs/containers.md.
name: postseal

services:
  postseal:
    image: localhost/postseal:0.1.0
    pull_policy: never
    restart: unless-stopped
    ports: ["127.0.0.1:8080:8080"]
    environment:
      # Connections from the host arrive from the network's gateway.
      POSTSEAL_TRUSTED_PROXIES: 172.29.80.1/32
    volumes: ["data:/data"]
    read_only: true
    tmpfs: ["/tmp:mode=1777"]
    shm_size: 256m
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    stop_grace_period: 2m  # PostgreSQL writes a checkpoint before it exits.
    healthcheck:
      # Docker may pass the host's proxy settings into the container.
      test: [CMD, env, no_proxy=*, python3, -c, "__import__('urllib.request').request.urlopen('http://127.0.0.1:8080/readyz')"]
      interval: 10s
      start_period: 1m

networks:
  default:
    ipam:
      config: [{subnet: 172.29.80.0/24, gateway: 172.29.80.1}]

volumes:
  data:
