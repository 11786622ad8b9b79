/* Gaussian noise from random words, with the operations of normal.py in the same order. */
#include "vector.h"

enum { TERMS = 8, SERIES_TERMS = 13, CHUNK = 256 };

/* The caller passes the coefficients of normal.py, each polynomial from its highest power. */
typedef struct {
    double centre[2][TERMS], tail[2][TERMS], far[2][TERMS], artanh[SERIES_TERMS], ln2;
} Coefficients;

static const uint64_t SIGN = (uint64_t)1 << 63, FRACTION = ((uint64_t)1 << 52) - 1;

INLINE f64x4 choose(i64x4 mask, f64x4 yes, f64x4 no) {
    return (f64x4)((mask & (i64x4)yes) | (~mask & (i64x4)no));
}

/* Convert integers below 2^52, for which AVX2 has no instruction. */
INLINE f64x4 from_integer(u64x4 x) { return (f64x4)(x | (u64x4)splat(0x1p52)) - 0x1p52; }

INLINE f64x4 square_root(f64x4 x) {
    for (int lane = 0; lane < LANES; lane++) x[lane] = __builtin_sqrt(x[lane]);
    return x;
}

INLINE f64x4 polynomial(const double *row, int terms, f64x4 x) {
    f64x4 total = splat(row[0]);
    for (int i = 1; i < terms; i++) total = total * x + row[i];
    return total;
}

INLINE f64x4 ratio(const double rows[2][TERMS], f64x4 x) {
    return polynomial(rows[0], TERMS, x) / polynomial(rows[1], TERMS, x);
}

/* `x` is a positive normal number or 0, which frexp splits into 0 and 0. */
INLINE f64x4 logarithm(const Coefficients *c, f64x4 x) {
    i64x4 zero = (i64x4)(x == 0.0);
    f64x4 m = choose(zero, x, (f64x4)(((u64x4)x & FRACTION) | (u64x4)splat(0.5)));
    f64x4 e = choose(zero, x, from_integer((u64x4)x >> 52) - 1022.0);
    i64x4 small = (i64x4)(m < 0.7071067811865476);
    m = choose(small, m * 2.0, m);
    f64x4 t = (m - 1.0) / (m + 1.0);
    return choose(small, e - 1.0, e) * c->ln2 + 2.0 * t * polynomial(c->artanh, SERIES_TERMS, t * t);
}

INLINE f64x4 tail(const Coefficients *c, f64x4 u) {
    f64x4 depth = square_root(-logarithm(c, choose((i64x4)(u < 1.0 - u), u, 1.0 - u)));
    f64x4 found = ratio(c->tail, depth - 1.6);
    i64x4 far = (i64x4)(depth > 5.0);
    if (any(far)) found = choose(far, ratio(c->far, depth - 5.0), found);
    return (f64x4)(((u64x4)found & ~SIGN) | ((u64x4)(u - 0.5) & SIGN));
}

/* Return the uniform numbers of the next words, of which `left` exist. */
INLINE f64x4 uniform(const uint8_t *words, size_t left) {
    u64x4 bits = {0};
    if (left >= LANES) __builtin_memcpy(&bits, words, sizeof bits);
    for (size_t lane = 0; left < LANES && lane < left; lane++) {
        uint64_t word;
        __builtin_memcpy(&word, words + 8 * lane, sizeof word);
        bits[lane] = word;
    }
    f64x4 upper = from_integer(bits >> 12) * 2.0 + from_integer((bits >> 11) & 1);
    return (upper + 0.5) * 0x1p-53;
}

/* Add `sigma` times the normal quantile of each 8-byte word to the corresponding value. */
EXPORT void gs_noise_add(const Coefficients *c, const uint8_t *words, double sigma, double *values,
                         size_t count) {
    double normal[CHUNK], tails[CHUNK + LANES];
    uint16_t places[CHUNK];
    for (size_t first = 0; first < count; first += CHUNK) {
        size_t here = count - first < CHUNK ? count - first : CHUNK, found = 0;
        /* 15% of the numbers are in the tails, at random. Collecting them avoids a branch. */
        for (size_t i = 0; i < here; i += LANES) {
            f64x4 u = uniform(words + 8 * (first + i), here - i), q = u - 0.5;
            store(normal + i, ratio(c->centre, 0.180625 - q * q) * q);
            i64x4 is_tail = (i64x4)((f64x4)((u64x4)q & ~SIGN) > 0.425);
            for (size_t lane = 0; lane < LANES; lane++) {
                tails[found] = u[lane];
                places[found] = (uint16_t)(i + lane);
                found += is_tail[lane] & 1;
            }
        }
        store(tails + found, splat(0.01));
        for (size_t i = 0; i < found; i += LANES) store(tails + i, tail(c, load(tails + i)));
        for (size_t i = 0; i < found; i++) normal[places[i]] = tails[i];
        for (size_t i = 0; i < here; i++) values[first + i] += normal[i] * sigma;
    }
}
