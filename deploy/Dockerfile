# Image of the example `gateway`. Build it from the root of the repository:
#
#   docker build --file deploy/Dockerfile --tag gateway .
#
# For your own service, add `--build-arg PACKAGE=NAME`. If its program has another package, `OPTIONS` selects that for Cargo.
ARG PACKAGE=gateway

FROM rust:1-slim-trixie AS build
ARG PACKAGE
ARG OPTIONS="--package $PACKAGE"
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --locked --release $OPTIONS && cp target/release/$PACKAGE /usr/local/bin/

FROM debian:trixie-slim
ARG PACKAGE
# curl runs the health check. Tunnels and PostgreSQL need the certificates for TLS.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 10001 --create-home $PACKAGE
# A new volume gets the owner of this directory.
RUN install --directory --owner 10001 /var/lib/$PACKAGE
COPY --from=build /usr/local/bin/$PACKAGE /usr/local/bin/
# The entry point cannot contain a variable.
RUN ln --symbolic $PACKAGE /usr/local/bin/entry-point
USER 10001
WORKDIR /home/$PACKAGE
ENV HTTP_ADDRESS=[::]:8080
EXPOSE 4370/udp 8080/tcp
# The process itself receives SIGTERM, because no shell is in between.
ENTRYPOINT ["entry-point"]
