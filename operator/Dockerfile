# syntax=docker/dockerfile:1
# Operator and CLI image. Build from the repository root: docker build -f operator/Dockerfile .
ARG PYTHON=3.14-slim-trixie
# Any image with Python 3.14 or newer as `python`, pip and a shell, that runs as root.
ARG BASE_IMAGE=python:${PYTHON}

# Cross-compile on the build machine, which is faster than emulation. The loader selects a library at run time.
FROM --platform=$BUILDPLATFORM ${BASE_IMAGE} AS kernels
COPY requirements/kernels.lock /requirements.lock
RUN pip install --no-cache-dir --require-hashes --no-deps --only-binary=:all: --target /tools -r /requirements.lock
COPY reducer_image/gradsharding_reducer /src/gradsharding_reducer
COPY reducer_image/kernels /src/kernels
RUN PYTHONPATH=/tools python /src/kernels/build.py --arch all --output /kernels

FROM ${BASE_IMAGE} AS packages
COPY requirements/operator.lock /requirements.lock
# Wheels only: no package code runs during installation, and no architecture needs a compiler.
RUN pip install --no-cache-dir --require-hashes --no-deps --only-binary=:all: --target /app -r /requirements.lock
COPY operator/gradsharding /app/gradsharding
COPY reducer_image/gradsharding_reducer /app/gradsharding_reducer
# For local reducers, and for the zip that `gradsharding lambda deploy` builds.
COPY --from=kernels /kernels /app/gradsharding_reducer/kernels
COPY requirements/reducer.lock /app/gradsharding/_coordinator/platforms/aws_lambda/reducer.lock
# Precompile, because the runtime user cannot write bytecode.
# chmod lets any UID read the files, regardless of the checkout's umask.
RUN python -m compileall -q /app && chmod -R a+rX /app

FROM ${BASE_IMAGE}
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="gradsharding-operator" \
      org.opencontainers.image.description="Runs AggregationRounds: federated averaging by small serverless functions." \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
RUN pip uninstall --yes --quiet wheel setuptools pip
COPY --from=packages /app /app
COPY LICENSE /licenses/LICENSE
# Use a .pth file, because reducers started by `gradsharding run` do not inherit PYTHONPATH.
RUN echo /app > "$(python -c 'import site; print(site.getsitepackages()[0])')/gradsharding.pth"
ENV PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER 65532:65532
EXPOSE 8080
ENTRYPOINT ["python", "-m", "gradsharding"]
CMD ["operator"]
