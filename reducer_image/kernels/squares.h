/* Sums of squares in the fixed order of methods/folds/distances.py, and their exact totals. */
#ifndef GS_SQUARES_H
#define GS_SQUARES_H

#include "vector.h"

constexpr int TILE = 4096; /* elements per measured tile */
constexpr int TERMS = 4; /* floats per exact total */

static const double LARGEST = 0x1p480;

/* Sum term(k) for k = first, first + step, ... in the order of repeated halving. */
#define HALVE2(term, first, step) (term(first) + term((first) + (step)))
#define HALVE4(term, first, step) (HALVE2(term, first, 2 * (step)) + HALVE2(term, (first) + (step), 2 * (step)))
#define HALVE8(term, first, step) (HALVE4(term, first, 2 * (step)) + HALVE4(term, (first) + (step), 2 * (step)))
#define HALVE16(term, first, step) (HALVE8(term, first, 2 * (step)) + HALVE8(term, (first) + (step), 2 * (step)))

/* Like `widen`, with zeros from element `length` on. */
INLINE f64x4 widen_padded(int dtype, const uint8_t *data, size_t i, size_t length) {
    if (i + LANES <= length) return widen(dtype, data, i);
    f64x4 x = splat(0.0);
    for (size_t lane = 0; i + lane < length; lane++) x[lane] = widen_one(dtype, data, i + lane);
    return x;
}

/* The last two halving steps. */
INLINE double halve_lanes(f64x4 x) { return (x[0] + x[2]) + (x[1] + x[3]); }

/* Add to a total without rounding: each term passes its rounding error (Knuth's two-sum) to the
 * next. The last term must be zero. Return 0 if it no longer is. */
INLINE int add_exactly(double *total, double rest) {
    for (size_t term = 0; term < TERMS - 1; term++) {
        double old = total[term], sum = old + rest, added = sum - old;
        rest = (old - (sum - added)) + (rest - added);
        total[term] = sum;
    }
    total[TERMS - 1] = rest;
    return rest == 0.0;
}

#endif
