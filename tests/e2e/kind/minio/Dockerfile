# syntax=docker/dockerfile:1
# MinIO for tests, built from a pinned Go module because upstream publishes no images. License: AGPL-3.0.
FROM golang:1.27-trixie AS build
ARG MINIO=v0.0.0-20260212201848-7aac2a2c5b7c
RUN CGO_ENABLED=0 go install -trimpath -ldflags "-s -w" "github.com/minio/minio@${MINIO}"

FROM scratch
COPY --from=build /go/bin/minio /minio
USER 65532:65532
ENTRYPOINT ["/minio"]
