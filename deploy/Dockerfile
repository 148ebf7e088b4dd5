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
# Cargo compares the times of files, so the cache would give an older checkout the program of a newer one.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target,sharing=locked \
    find . -path ./target -prune -o -type f -exec touch {} + && \
    cargo build --locked --release $OPTIONS && cargo build --locked --release --package distribute-cli && \
    cp target/release/$PACKAGE target/release/distribute /usr/local/bin/

FROM debian:trixie-slim
ARG PACKAGE
# curl is for requests by hand. Tunnels and PostgreSQL need the certificates for TLS.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 10001 --create-home $PACKAGE
# A new volume gets the owner of this directory.
RUN install --directory --owner 10001 /var/lib/$PACKAGE
# `distribute ready` is the health check.
COPY --from=build /usr/local/bin/$PACKAGE /usr/local/bin/distribute /usr/local/bin/
# The entry point cannot contain a variable.
RUN ln --symbolic $PACKAGE /usr/local/bin/entry-point
USER 10001
WORKDIR /home/$PACKAGE
ENV HTTP_ADDRESS=[::]:8080
EXPOSE 4370/udp 8080/tcp
# The process itself receives SIGTERM, because no shell is in between.
ENTRYPOINT ["entry-point"]
