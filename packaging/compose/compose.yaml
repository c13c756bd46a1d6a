# A fleet on one machine, with one container per process. See ../README.md#compose for the commands.
name: trued

x-trued: &trued
  image: trued
  pull_policy: never
  init: true
  restart: unless-stopped
  stop_grace_period: 60s
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://127.0.0.1:7099/readyz"]
    interval: 5s
    start_period: 60s
  depends_on:
    controller: {condition: service_healthy}

# Every user of this machine can reach the containers' addresses, so there is no default password.
x-settings: &settings
  TRUED_DATABASE__URL: postgres://trued:${POSTGRES_PASSWORD:?see packaging/README.md}@postgres:5432/trued
  TRUED_REDIS__URL: redis://:${REDIS_PASSWORD:?see packaging/README.md}@redis:6379
  TRUED_BACKUP__URL: /srv/trued/backup
  TRUED_ROUTER__URL: http://127.0.0.1:7070
  TRUED_SSH__URL: ssh://git@127.0.0.1:7022

x-agent: &agent
  <<: *trued
  environment:
    TRUED_JOIN_TOKEN: ${AGENT_TOKEN:-}
    TRUED_TELEMETRY__METRICS_LISTEN: 0.0.0.0:7099
    # The agents share this machine's disk, so each counts only its own replicas.
    TRUED_AGENT__CAPACITY: 20GiB

services:
  postgres:
    image: docker.io/library/postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: trued
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD}
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      # The server that initializes the database does not listen on TCP.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, trued]
      interval: 2s
      retries: 60

  redis:
    image: docker.io/library/redis:7
    restart: unless-stopped
    command: [redis-server, --save, "", --requirepass, "${REDIS_PASSWORD}"]

  controller:
    <<: *trued
    build: {context: ../.., dockerfile: packaging/compose/Dockerfile}
    hostname: ctl-1
    # Without a certificate, the API listens only on loopback. socat forwards the published port.
    entrypoint:
      - sh
      - -c
      - socat TCP-LISTEN:8080,fork,reuseaddr TCP:127.0.0.1:7080 & exec trued "$$@"
      - trued
    command: serve --credentials /var/lib/trued/credentials.json
    environment:
      <<: *settings
      TRUED_JOIN__LISTEN: 0.0.0.0:7081
      TRUED_TELEMETRY__METRICS_LISTEN: 0.0.0.0:7099
      # For `docker compose exec controller trued`.
      TRUED_URL: http://127.0.0.1:7080
      TRUED_TOKEN: ${ADMIN_TOKEN:-}
      TRUED_RECOVERY__KEY_FILE: /var/lib/trued/recovery.key
    ports: ["127.0.0.1:7080:8080"]
    volumes: ["controller:/var/lib/trued"]
    depends_on:
      postgres: {condition: service_healthy}
      redis: {condition: service_started}

  worker:
    <<: *trued
    command: >-
      worker --join https://controller:7081 --credentials /var/lib/trued/credentials.json
      --name worker-1
    environment:
      <<: *settings
      TRUED_JOIN_TOKEN: ${WORKER_TOKEN:-}
      TRUED_RECOVERY__KEY_FILE: /var/lib/trued/recovery.key
      TRUED_TELEMETRY__METRICS_LISTEN: 0.0.0.0:7099
    volumes: ["worker:/var/lib/trued", "backup:/srv/trued/backup"]

  router:
    <<: *trued
    command: >-
      router --join https://controller:7081 --credentials /var/lib/trued/credentials.json
      --name router-1 --listen 0.0.0.0:7070
    environment:
      <<: *settings
      TRUED_JOIN_TOKEN: ${ROUTER_TOKEN:-}
      TRUED_ROUTER__AUTO_CREATE: "true"
      TRUED_TELEMETRY__METRICS_LISTEN: 0.0.0.0:7099
      TRUED_SSH__LISTEN: 0.0.0.0:7022
    ports: ["127.0.0.1:7070:7070", "127.0.0.1:7022:7022"]
    volumes: ["router:/var/lib/trued"]

  fs-1:
    <<: *agent
    command: >-
      agent --join https://controller:7081 --credentials /var/lib/trued/credentials.json
      --name fs-1 --rack r1 --agent-url https://fs-1:7090
      --listen 0.0.0.0:7090 --root /var/lib/trued/root
    volumes: ["fs-1:/var/lib/trued"]

  fs-2:
    <<: *agent
    command: >-
      agent --join https://controller:7081 --credentials /var/lib/trued/credentials.json
      --name fs-2 --rack r2 --agent-url https://fs-2:7090
      --listen 0.0.0.0:7090 --root /var/lib/trued/root
    volumes: ["fs-2:/var/lib/trued"]

  fs-3:
    <<: *agent
    command: >-
      agent --join https://controller:7081 --credentials /var/lib/trued/credentials.json
      --name fs-3 --rack r3 --agent-url https://fs-3:7090
      --listen 0.0.0.0:7090 --root /var/lib/trued/root
    volumes: ["fs-3:/var/lib/trued"]

volumes:
  postgres:
  controller:
  worker:
  router:
  fs-1:
  fs-2:
  fs-3:
  backup:
