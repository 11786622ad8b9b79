/* Means of each element's sorted values: the median, the trimmed mean and Bulyan's mean, with the
 * bits of their modules in methods/folds.
 *
 * Values are sorted as integer keys (see selection.py), so -0.0 precedes 0.0 and ties are identical
 * bit patterns.
 */
#include "vector.h"

constexpr int ROW = 256; /* bytes of each update sorted at once */
enum { VECTOR = 32 };    /* bytes per vector: GCC rejects a constexpr in vector_size */

typedef int16_t i16x16 __attribute__((vector_size(VECTOR)));
typedef int32_t i32x8 __attribute__((vector_size(VECTOR)));

INLINE i32x8 load_bits(const uint8_t *from) {
    i32x8 x;
    __builtin_memcpy(&x, from, sizeof x);
    return x;
}

INLINE void store_bits(uint8_t *to, i32x8 x) { __builtin_memcpy(to, &x, sizeof x); }

/* Convert bits to keys, or keys to bits. */
INLINE i32x8 encode(int dtype, i32x8 x) {
    if (dtype == F64) return x ^ (i32x8)(((i64x4)x < 0) & INT64_MAX);
    if (dtype == F32) return x ^ ((x >> 31) & INT32_MAX);
    return x ^ (i32x8)(((i16x16)x >> 15) & INT16_MAX);
}

INLINE i32x8 non_finite_bits(int dtype, i32x8 x) {
    if (dtype == F64) return (i32x8)non_finite((f64x4)x);
    if (dtype == F32) return (x & 0x7F800000) == 0x7F800000;
    if (dtype == BF16) return (i32x8)(((i16x16)x & 0x7F80) == 0x7F80);
    return (i32x8)(((i16x16)x & 0x7C00) == 0x7C00);
}

/* Put the smaller key of each column in `low` and the larger in `high`. */
INLINE void exchange(int dtype, uint8_t *low, uint8_t *high) {
    if (dtype == F64) { /* neither instruction set has a minimum of 64-bit integers */
        for (size_t at = 0; at < ROW; at += VECTOR) {
            i64x4 a = (i64x4)load_bits(low + at), b = (i64x4)load_bits(high + at);
            i64x4 swap = (a ^ b) & (a > b);
            store_bits(low + at, (i32x8)(a ^ swap));
            store_bits(high + at, (i32x8)(b ^ swap));
        }
        return;
    }
#if defined(__x86_64__)
    for (size_t at = 0; at < ROW; at += VECTOR) {
        __m256i a = (__m256i)load_bits(low + at), b = (__m256i)load_bits(high + at);
        store_bits(low + at, (i32x8)(dtype == F32 ? _mm256_min_epi32(a, b) : _mm256_min_epi16(a, b)));
        store_bits(high + at, (i32x8)(dtype == F32 ? _mm256_max_epi32(a, b) : _mm256_max_epi16(a, b)));
    }
#else
    for (size_t at = 0; at < ROW; at += 16) {
        uint8x16_t a = vld1q_u8(low + at), b = vld1q_u8(high + at);
        int32x4_t a32 = (int32x4_t)a, b32 = (int32x4_t)b;
        int16x8_t a16 = (int16x8_t)a, b16 = (int16x8_t)b;
        vst1q_u8(low + at, dtype == F32 ? (uint8x16_t)vminq_s32(a32, b32) : (uint8x16_t)vminq_s16(a16, b16));
        vst1q_u8(high + at, dtype == F32 ? (uint8x16_t)vmaxq_s32(a32, b32) : (uint8x16_t)vmaxq_s16(a16, b16));
    }
#endif
}

/* Sort every column with Batcher's merge exchange (Knuth, volume 3, 5.2.2, Algorithm M). */
INLINE void sort(int dtype, uint8_t *keys, size_t count) {
    size_t top = 1;
    while (2 * top < count) top *= 2;
    for (size_t p = top; p; p /= 2) {
        for (size_t q = top, r = 0, d = p; d; d = q - p, q /= 2, r = p) {
            /* Visit each i with (i & p) == r: set the bit, so that the increment carries past it. */
            for (size_t i = r; i + d < count; i = (((i | p) + 1) & ~p) | r)
                exchange(dtype, keys + i * ROW, keys + (i + d) * ROW);
        }
    }
}

/* Store the keys of ROW bytes of each update. Return 0 if a value is not finite. */
INLINE int gather(int dtype, const uint8_t *const *rows, size_t count, size_t offset, size_t end,
                  uint8_t *keys) {
    i32x8 bad = {0};
    for (size_t i = 0; i < count; i++, keys += ROW) {
        const uint8_t *data = rows[i] + offset;
        /* There are more streams than the hardware prefetcher follows. */
        if (offset + 3 * ROW <= end)
            for (size_t at = 0; at < ROW; at += 64) __builtin_prefetch(data + 2 * ROW + at, 0, 2);
        for (size_t at = 0; at < ROW; at += VECTOR) {
            i32x8 x = load_bits(data + at);
            bad |= non_finite_bits(dtype, x);
            store_bits(keys + at, encode(dtype, x));
        }
    }
    return !any((i64x4)(bad != 0) != 0);
}

constexpr int GROUP = 4; /* independent sums, which hide the latency of an addition */

/* Average rows `first` to `first + kept - 1`, starting from the first value. */
INLINE void trimmed_mean(int dtype, const uint8_t *sorted, size_t first, size_t kept, double *out) {
    for (size_t i = 0; i < ROW / width_of(dtype); i += GROUP * LANES) {
        f64x4 total[GROUP];
        for (size_t g = 0; g < GROUP; g++) total[g] = widen(dtype, sorted + first * ROW, i + g * LANES);
        for (size_t place = first + 1; place < first + kept; place++)
            for (size_t g = 0; g < GROUP; g++) total[g] += widen(dtype, sorted + place * ROW, i + g * LANES);
        for (size_t g = 0; g < GROUP; g++) store(out + i + g * LANES, total[g] / splat((double)kept));
    }
}

/* Average the `kept` adjacent rows that are nearest to the median, starting from 0.0. */
INLINE void around_median(int dtype, const uint8_t *sorted, size_t count, size_t kept, double *out) {
#define VALUE(place) widen(dtype, sorted + (place) * ROW, i)
    const size_t left_out = count - kept;
    for (size_t i = 0; i < ROW / width_of(dtype); i += LANES) {
        f64x4 median = VALUE((count - 1) / 2) * splat(0.5) + VALUE(count / 2) * splat(0.5);
        i64x4 first = {0}; /* a true comparison is -1 */
        for (size_t shift = 0; shift < left_out; shift++)
            first -= (i64x4)(VALUE(shift + kept) - median < median - VALUE(shift));
        f64x4 total = splat(0.0);
        for (size_t place = 0; place < count; place++) {
            f64x4 value = VALUE(place);
            if (place < left_out || place >= kept) {
                i64x4 inside = (first <= (int64_t)place) & (first > (int64_t)place - (int64_t)kept);
                value = (f64x4)((i64x4)value & inside);
            }
            total += value;
        }
        store(out + i, total / splat((double)kept));
    }
#undef VALUE
}

INLINE int combine(int dtype, const uint8_t *const *rows, size_t count, size_t start, size_t end,
                   size_t kept, int is_nearest, uint8_t *keys, double *out) {
    const size_t width = width_of(dtype), step = ROW / width;
    const size_t first = is_nearest ? 0 : (count - kept) / 2;
    for (size_t next = start; next < end; next += step) {
        size_t i = next + step <= end ? next : end - step; /* the last row overlaps the previous */
        if (!gather(dtype, rows, count, i * width, end * width, keys)) return 0;
        sort(dtype, keys, count);
        for (size_t at = first * ROW; at < (count - first) * ROW; at += VECTOR)
            store_bits(keys + at, encode(dtype, load_bits(keys + at)));
        if (is_nearest) around_median(dtype, keys, count, kept, out + (i - start));
        else trimmed_mean(dtype, keys, first, kept, out + (i - start));
        for (size_t at = 0; dtype == F64 && at < step; at += LANES) /* only these sums overflow */
            if (any(non_finite(load(out + (i - start) + at)))) return 0;
    }
    return 1;
}

/* Write to `out` the float64 mean of `kept` of the `count` values of each element from `start` to
 * `end`, which must span at least ROW bytes. These are the values nearest to the median if
 * `is_nearest`, and otherwise the middle ones. `keys` has ROW bytes per update.
 *
 * Return 0, with `out` undefined, if a value or a mean is not finite.
 */
EXPORT int gs_sorted_mean(int dtype, const uint8_t *const *rows, size_t count, size_t start,
                          size_t end, size_t kept, int is_nearest, uint8_t *keys, double *out) {
    return FOR_DTYPE(dtype, combine, rows, count, start, end, kept, is_nearest, keys, out);
}
