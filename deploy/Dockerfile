# Image of the example `gateway`. Build it from the root of the repository:
#
#   docker build --file deploy/Dockerfile --tag gateway .
#
# For your own service, replace `gateway` by the name of your package.
FROM rust:1-slim-trixie AS build
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --locked --release --package gateway && cp target/release/gateway /usr/local/bin/

FROM debian:trixie-slim
# curl runs the health check. Tunnels and PostgreSQL need the certificates for TLS.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 10001 --create-home gateway
# A new volume for the votes gets the owner of this directory.
RUN install --directory --owner 10001 /var/lib/gateway
COPY --from=build /usr/local/bin/gateway /usr/local/bin/
USER 10001
WORKDIR /home/gateway
ENV HTTP_ADDRESS=[::]:8080
EXPOSE 4370/udp 8080/tcp
# The process itself receives SIGTERM, because no shell is in between.
ENTRYPOINT ["gateway"]
