/* The squared norm of an update or of its difference from a base, with the bits of
 * methods/folds/norms.py.
 */
#include "squares.h"

constexpr int VECTORS = TILE / LANES;
constexpr int FIRST = VECTORS / 4;
constexpr int SECOND = FIRST / 16;

INLINE f64x4 square(int dtype, const uint8_t *data, const double *base, size_t i, size_t length) {
    f64x4 x = widen_padded(dtype, data, i, length);
    if (base) x -= widen_padded(F64, (const uint8_t *)base, i, length);
    return x * x;
}

/* Sum one tile, and prefetch `next`. Fusing more than two steps would read the update and the base
 * at more multiples of 4 KiB than an L1 cache set holds. */
INLINE double tile_sum(int dtype, const uint8_t *data, const double *base, size_t length,
                       const uint8_t *next) {
    f64x4 sums[FIRST];
    for (size_t v = 0; v < FIRST; v++) {
        if (length == TILE) __builtin_prefetch(next + v * (TILE / FIRST) * width_of(dtype));
#define TERM(k) square(dtype, data, base, (k) * LANES, length)
        sums[v] = HALVE4(TERM, v, FIRST);
#undef TERM
    }
#define TERM(k) sums[k]
    for (size_t v = 0; v < SECOND; v++) sums[v] = HALVE16(TERM, v, SECOND);
    return halve_lanes(HALVE16(TERM, 0, 1));
#undef TERM
}

INLINE size_t norm(int dtype, const uint8_t *data, const double *base, size_t count, double *total) {
    size_t done = 0;
    while (done < count) {
        size_t length = count - done < TILE ? count - done : TILE;
        const uint8_t *tile = data + done * width_of(dtype);
        const uint8_t *next = done + 2 * TILE <= count ? tile + TILE * width_of(dtype) : tile;
        /* Constant arguments remove the checks from the loops over whole tiles. */
        double sum = length < TILE ? tile_sum(dtype, tile, base ? base + done : nullptr, length, next)
                     : base        ? tile_sum(dtype, tile, base + done, TILE, next)
                                   : tile_sum(dtype, tile, nullptr, TILE, next);
        if (!(sum <= LARGEST * LARGEST)) break;
        done += length;
        if (!add_exactly(total, sum)) break;
    }
    return done;
}

/* Add the squares of `count` elements, less `base` unless it is null, to the TERMS floats of `total`.
 *
 * Return the number of elements done. The kernel stops before a tile that may have a value that is
 * not finite or too large, and after a tile that fills the last term.
 */
EXPORT size_t gs_norm(int dtype, const uint8_t *data, const double *base, size_t count, double *total) {
    return FOR_DTYPE(dtype, norm, data, base, count, total);
}
