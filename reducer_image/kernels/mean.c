/* The weighted sum and its final rounding, as defined in methods/folds/mean.py.
 *
 * Each function stops before the first step whose result is not finite, and returns the number of
 * elements that it completed. The numpy fold takes over there, so only it has to classify values.
 */
#include "vector.h"

constexpr int VECTORS = 4;
constexpr int STEP = VECTORS * LANES;

INLINE size_t add(int dtype, const uint8_t *const *rows, const double *weights, size_t sources,
                  size_t offset, double *sums, size_t count, int is_first) {
    /* -0.0 + p has the bits of p for every p, so the first source needs no loop of its own. */
    size_t i = 0;
    for (; i + STEP <= count; i += STEP) {
        f64x4 sum[VECTORS];
        for (size_t v = 0; v < VECTORS; v++)
            sum[v] = is_first ? splat(-0.0) : load(sums + i + v * LANES);
        for (size_t source = 0; source < sources; source++) {
            const uint8_t *row = rows[source] + offset + i * width_of(dtype);
            f64x4 weight = splat(weights[source]);
            for (size_t v = 0; v < VECTORS; v++) sum[v] += widen(dtype, row, v * LANES) * weight;
        }
        /* A non-finite input or earlier sum makes the sum non-finite, and so the sum of the sums.
         * That one can also overflow by itself, which merely hands the tile to numpy. */
        if (any(non_finite((sum[0] + sum[1]) + (sum[2] + sum[3])))) return i;
        for (size_t v = 0; v < VECTORS; v++) store(sums + i + v * LANES, sum[v]);
    }
    for (; i < count; i++) {
        double sum = is_first ? -0.0 : sums[i];
        for (size_t source = 0; source < sources; source++)
            sum += widen_one(dtype, rows[source] + offset, i) * weights[source];
        if (any(non_finite(splat(sum)))) break;
        sums[i] = sum;
    }
    return i;
}

/* Add `weights[s]` times the elements at byte `offset` of `rows[s]` to `sums`, in source order. */
EXPORT size_t gs_mean_add(int dtype, const uint8_t *const *rows, const double *weights,
                          size_t sources, size_t offset, double *sums, size_t count, int is_first) {
    return FOR_DTYPE(dtype, add, rows, weights, sources, offset, sums, count, is_first);
}

INLINE size_t divide(int dtype, const double *sums, double total, uint8_t *out, size_t count) {
    size_t i = 0;
    for (; i + LANES <= count; i += LANES) {
        f64x4 mean = load(sums + i) / splat(total);
        if (any(non_finite(mean))) return i;
        narrow(dtype, out, i, mean);
    }
    for (; i < count; i++) {
        f64x4 mean = splat(sums[i] / total);
        if (any(non_finite(mean))) break;
        narrow_one(dtype, out, i, mean[0]);
    }
    return i;
}

/* Divide `sums` by `total` and round each quotient once into `out`. */
EXPORT size_t gs_mean_divide(int dtype, const double *sums, double total, uint8_t *out,
                             size_t count) {
    return FOR_DTYPE(dtype, divide, sums, total, out, count);
}

INLINE size_t add_to_base(int dtype, const double *sums, double total, const uint8_t *base,
                          double limit, uint8_t *out, size_t count) {
    size_t i = 0;
    for (; i + LANES <= count; i += LANES) {
        f64x4 model = widen(dtype, base, i) + load(sums + i) / splat(total);
        if (any(beyond(model, limit))) return i;
        narrow(dtype, out, i, model);
    }
    for (; i < count; i++) {
        double model = widen_one(dtype, base, i) + sums[i] / total;
        if (any(beyond(splat(model), limit))) break;
        narrow_one(dtype, out, i, model);
    }
    return i;
}

/* Round `base + sums / total` once into `out`. Also stop before a result that reaches `limit`. */
EXPORT size_t gs_mean_add_to_base(int dtype, const double *sums, double total, const uint8_t *base,
                                  double limit, uint8_t *out, size_t count) {
    return FOR_DTYPE(dtype, add_to_base, sums, total, base, limit, out, count);
}
