# syntax=docker/dockerfile:1
# The reducer image: Python, numpy, cryptography and the reducer with its kernels. Build from the repository root:
#   docker build -f reducer_image/Dockerfile --target knative .
#   docker build -f reducer_image/Dockerfile --target aws-lambda --provenance=false .
ARG PYTHON=3.14-slim-trixie
# Any image with Python 3.14 or newer as `python`, pip and a shell, that runs as root.
ARG BASE_IMAGE=python:${PYTHON}
ARG LAMBDA_PYTHON=3.14

# Cross-compile on the build machine, which is faster than emulation. The loader selects a library at run time.
FROM --platform=$BUILDPLATFORM ${BASE_IMAGE} AS kernels
COPY requirements/kernels.lock /requirements.lock
RUN pip install --no-cache-dir --require-hashes --no-deps --only-binary=:all: --target /tools -r /requirements.lock
COPY reducer_image/gradsharding_reducer /src/gradsharding_reducer
COPY reducer_image/kernels /src/kernels
RUN PYTHONPATH=/tools python /src/kernels/build.py --arch all --output /kernels

FROM public.ecr.aws/lambda/python:${LAMBDA_PYTHON} AS aws-lambda
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="gradsharding-reducer-lambda" \
      org.opencontainers.image.description="Averages one shard of a federated-learning round on AWS Lambda." \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY requirements/reducer.lock /tmp/requirements.lock
RUN pip install --no-cache-dir --require-hashes --no-deps --only-binary=:all: --target "${LAMBDA_TASK_ROOT}" -r /tmp/requirements.lock \
 && rm /tmp/requirements.lock
COPY reducer_image/gradsharding_reducer ${LAMBDA_TASK_ROOT}/gradsharding_reducer
COPY --from=kernels /kernels ${LAMBDA_TASK_ROOT}/gradsharding_reducer/kernels
# A function cannot write bytecode. Unchecked hashes stay valid whatever times the files get.
RUN python -m compileall -q -f --invalidation-mode unchecked-hash "${LAMBDA_TASK_ROOT}" \
 && chmod -R a+rX "${LAMBDA_TASK_ROOT}"
COPY LICENSE /licenses/LICENSE
# Run unprivileged outside Lambda too. Lambda itself ignores USER and uses its own user.
USER 65532:65532
CMD ["gradsharding_reducer.entrypoints.aws_lambda.handler"]

FROM ${BASE_IMAGE} AS packages
COPY requirements/reducer.lock /requirements.lock
# Wheels only: no package code runs during installation, and no architecture needs a compiler.
RUN pip install --no-cache-dir --require-hashes --no-deps --only-binary=:all: --target /app -r /requirements.lock
COPY reducer_image/gradsharding_reducer /app/gradsharding_reducer
COPY --from=kernels /kernels /app/gradsharding_reducer/kernels
# The container's user cannot write bytecode, so every cold start would recompile without this.
# chmod lets any UID read the files, regardless of the checkout's umask.
RUN python -m compileall -q /app && chmod -R a+rX /app

# The last stage is the default for a build without --target.
FROM ${BASE_IMAGE} AS knative
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="gradsharding-reducer" \
      org.opencontainers.image.description="Averages one shard of a federated-learning round in constant memory." \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
RUN pip uninstall --yes --quiet wheel setuptools pip
COPY --from=packages /app /app
COPY LICENSE /licenses/LICENSE
ENV PYTHONPATH=/app PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER 65532:65532
EXPOSE 8080
ENTRYPOINT ["python", "-m", "gradsharding_reducer.entrypoints.http_server"]
