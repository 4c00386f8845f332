# Build from the root of the repository:
#   docker build -t mainstay -f deploy/Dockerfile .
# Then run one node without TLS, which only this machine can reach. Its console is at http://localhost:7402/.
#   docker run --detach --name mainstay --stop-timeout 60 -v mainstay:/var/lib/mainstay/data -p 127.0.0.1:7400:7400 -p 127.0.0.1:7402:7402 \
#       mainstay server --listen 0.0.0.0:7400 --http-listen 0.0.0.0:7402 --advertise localhost --insecure
# A node needs up to 60 s to archive its last writes when it stops. By default, Docker kills it after 10 s.

FROM rust:1.100-slim-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo install --locked --profile dist --path server --root /out

FROM debian:12-slim
# The certificates are needed for buckets, and curl for the Helm chart and the runbooks.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --system --gid 999 mainstay \
    && useradd --system --uid 999 --gid 999 --create-home --home-dir /var/lib/mainstay mainstay \
    && install -d -o mainstay /var/lib/mainstay/data /var/lib/mainstay/bucket
COPY --from=build /out/bin/mainstay /usr/local/bin/
# Existing volumes belong to this user. Kubernetes needs the number to enforce `runAsNonRoot`.
USER 999:999
# Commands such as `report` write their files here.
WORKDIR /var/lib/mainstay
VOLUME /var/lib/mainstay/data
ENV MAINSTAY__NODE__DATA=/var/lib/mainstay/data
ENTRYPOINT ["mainstay"]
CMD ["server"]
