# Build from the root of the repository:
#   docker build -t mainstay -f deploy/Dockerfile .
#   docker run -v mainstay:/var/lib/mainstay/data mainstay

FROM rust:1-slim-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo install --locked --profile dist --path server --root /out

FROM debian:bookworm-slim
# The certificates are needed for buckets, and curl for the Helm chart and the runbooks.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --create-home --home-dir /var/lib/mainstay mainstay \
    && install -d -o mainstay /var/lib/mainstay/data /var/lib/mainstay/bucket
COPY --from=build /out/bin/mainstay /usr/local/bin/
USER mainstay
VOLUME /var/lib/mainstay/data
ENV MAINSTAY__NODE__DATA=/var/lib/mainstay/data
ENTRYPOINT ["mainstay"]
CMD ["server"]
