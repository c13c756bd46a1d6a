# An image with trued, git and ssh. Build it from the repository root:
#   docker build -f packaging/compose/Dockerfile -t trued .
FROM docker.io/library/rust:1.95.0-slim-bookworm AS build
# Use the image's toolchain; rust-toolchain.toml would also install development tools.
ENV RUSTUP_TOOLCHAIN=1.95.0
WORKDIR /src
COPY . .
RUN cargo build --release --locked --bin trued

FROM docker.io/library/debian:bookworm-slim
# Mirrors need ssh. compose.yaml needs curl and socat, and the Helm chart needs curl.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl git openssh-client socat \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --system --gid 990 trued \
    && useradd --system --uid 990 --gid trued --home-dir /var/lib/trued --create-home trued \
    && install -d -o trued -g trued /srv/trued/backup
COPY --from=build /src/target/release/trued /usr/bin/trued

# A numeric ID lets the container runtime verify that the user is not root.
USER 990:990
WORKDIR /var/lib/trued
VOLUME /var/lib/trued

# Checks only the API and its database. Findings and health codes must not trigger a restart.
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["trued", "policy", "show", "replication", "--output", "json"]
ENTRYPOINT ["trued"]
CMD ["up"]
