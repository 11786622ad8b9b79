# The reducer image with an example method, as in docs/guides/custom-method.md. The context is examples/custom_methods.
ARG REDUCER_IMAGE=gradsharding-reducer
FROM ${REDUCER_IMAGE}
COPY geometric_median.py /app/custom_methods/
