# Builds Tenure's image from a clone: docker build --tag tenure .
#
# It has the same user, ports and data directory as the smaller image of `cargo xtask dist`.

FROM rust:1.100.1-bookworm AS build
# `quick` builds in a third of the time, but its server is five to ten times slower.
ARG PROFILE=release
WORKDIR /source
COPY . .
RUN cargo build --locked --profile "$PROFILE" --bin tenure \
    && mv "target/$PROFILE/tenure" /tenure \
    && rm -r target

FROM debian:bookworm-slim
RUN groupadd --gid 65532 tenure \
    && useradd --uid 65532 --gid tenure --home-dir /data --no-log-init tenure \
    && install --directory --owner tenure --group tenure --mode 700 /data
# A backup needs these to reach S3.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /tenure /usr/bin/tenure
COPY LICENSE /licenses/

USER 65532:65532
ENV HOME=/data TENURE_DATA_DIR=/data TENURE_LISTEN=0.0.0.0:2379
WORKDIR /data
VOLUME /data
EXPOSE 2379 2380
ENTRYPOINT ["/bin/tenure"]
CMD ["serve"]
