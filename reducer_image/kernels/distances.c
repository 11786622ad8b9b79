/* The squared distances of all pairs of updates, with the bits of methods/folds/distances.py.
 *
 * That module sums a tile by repeatedly adding its second half to its first. The first five steps
 * combine only elements whose indices are congruent modulo 128. A tile is therefore regrouped into
 * strands: each holds four such classes, one per lane, and is summed in registers. One strand of
 * 20 updates fits the L1 cache, where all pairs are compared.
 */
#include "squares.h"

constexpr int STRANDS = 32;
constexpr int STRAND = TILE / STRANDS; /* elements per strand */
constexpr int STAGED = STRANDS / 2;    /* vectors kept per pair: LEVELS in tiles.py */
constexpr int LINE = 64;

/* Widen one update's tile into strands that are `stride` floats apart, and prefetch `next`.
 * Return 0 if a value is too large to measure. */
INLINE int regroup(int dtype, const uint8_t *data, size_t length, const uint8_t *next, double *wide,
                   size_t stride) {
    const size_t share = STRAND * width_of(dtype);
    i64x4 too_large = {0};
    for (size_t strand = 0; strand < STRANDS; strand++, wide += stride) {
        /* The hardware prefetcher does not follow the strided reads below. */
        if (length == TILE)
            for (size_t at = 0; at < share; at += LINE) __builtin_prefetch(next + strand * share + at);
        for (size_t k = 0; k < STRAND / LANES; k++) {
            size_t i = (k * STRANDS + strand) * LANES;
            f64x4 x = widen_padded(dtype, data, i, length);
            if (dtype == F64) too_large |= (i64x4)(x > splat(LARGEST)) | (i64x4)(x < splat(-LARGEST));
            store(wide + k * LANES, x);
        }
    }
    return !any(too_large);
}

INLINE f64x4 squared_difference(const double *a, const double *b, size_t k) {
    f64x4 difference = load(b + k * LANES) - load(a + k * LANES);
    return difference * difference;
}

/* Not inlined, because a compiler would copy `a` to the stack for the loop over `b`. */
static __attribute__((noinline)) void compare(const double *a, const double *b, double *sum, int adds) {
#define TERM(k) squared_difference(a, b, k)
    f64x4 x = HALVE16(TERM, 0, 2) + HALVE16(TERM, 1, 2);
#undef TERM
    store(sum, adds ? load(sum) + x : x);
}

/* Leave each pair's distance in `staged[pair * LANES]`. Return 0 if one is not finite, which
 * happens exactly if a value is not. */
static int measure(const double *wide, size_t sources, size_t pairs, double *staged) {
    for (size_t level = 0; level < STAGED; level++) {
        for (int half = 0; half < 2; half++) {
            const double *rows = wide + (level + (size_t)half * STAGED) * sources * STRAND;
            double *sum = staged + level * pairs * LANES;
            for (size_t i = 0; i < sources; i++)
                for (size_t j = i + 1; j < sources; j++, sum += LANES)
                    compare(rows + i * STRAND, rows + j * STRAND, sum, half);
        }
    }
    i64x4 bad = {0};
    for (size_t pair = 0; pair < pairs; pair++) {
#define TERM(k) load(staged + ((k) * pairs + pair) * LANES)
        f64x4 x = HALVE16(TERM, 0, 1);
#undef TERM
        bad |= non_finite(x);
        staged[pair * LANES] = halve_lanes(x);
    }
    return !any(bad);
}

/* Add the distances over elements `start` to `end` of at least two updates to `totals`, by tile.
 *
 * Return the element reached. The kernel stops before a tile with a value that is not finite or too
 * large, and after a tile that fills the last term of a total.
 *
 * `wide` has TILE floats per update, `staged` STAGED vectors per pair, `totals` TERMS floats per pair.
 */
EXPORT size_t gs_distances(int dtype, const uint8_t *const *rows, size_t sources, size_t start,
                           size_t end, double *wide, double *staged, double *totals) {
    const size_t pairs = sources * (sources - 1) / 2, stride = sources * STRAND;
    while (start < end) {
        size_t length = end - start < TILE ? end - start : TILE, at = start * width_of(dtype);
        for (size_t i = 0; i < sources; i++) {
            const uint8_t *data = rows[i] + at, *next = rows[i + 1 < sources ? i + 1 : i] + at;
            double *to = wide + i * STRAND;
            /* A constant length removes the bounds checks from whole tiles. */
            int fits = length == TILE ? FOR_DTYPE(dtype, regroup, data, TILE, next, to, stride)
                                      : FOR_DTYPE(dtype, regroup, data, length, next, to, stride);
            if (!fits) return start;
        }
        if (!measure(wide, sources, pairs, staged)) return start;
        start += length;
        int has_room = 1;
        for (size_t pair = 0; pair < pairs; pair++)
            has_room &= add_exactly(totals + pair * TERMS, staged[pair * LANES]);
        if (!has_room) break;
    }
    return start;
}
