/* Decoding to float64 as in decoding.py, alone and fused with the sum of methods/folds/mean.py.
 *
 * Each function stops at or shortly before a value that may not be finite or may reach `limit`, and
 * returns the number of elements that it completed. numpy takes over there and classifies them.
 * Elements are numbered from the start of the data, which for codes is the start of a block.
 */
#include "signs.h"
#include "vector.h"

enum { INT8 = 4, INT4 = 5, INT1 = 6 }; /* after the dtypes of vector.h */
constexpr int MAX_ROWS = 32;
constexpr int VECTORS = 8;
constexpr int STEP = VECTORS * LANES;
constexpr int AHEAD = 256;

typedef int32_t i32x4 __attribute__((vector_size(16)));

/* Evaluate `floats(encoding, ...)` or `codes(encoding, ...)` with a constant first argument. */
#define FOR_ENCODING(encoding, floats, codes, ...)                                                 \
    ((encoding) == INT8   ? codes(INT8, __VA_ARGS__)                                               \
     : (encoding) == INT4 ? codes(INT4, __VA_ARGS__)                                               \
     : (encoding) == INT1 ? codes(INT1, __VA_ARGS__)                                               \
                          : FOR_DTYPE(encoding, floats, __VA_ARGS__))

INLINE size_t least(size_t a, size_t b) { return a < b ? a : b; }

/* Return the offset of the block that holds element i. */
INLINE size_t block_of(int encoding, size_t i) {
    size_t bits = encoding == INT8 ? 8 : encoding == INT4 ? 4 : 1;
    return i / BLOCK * (SCALE_BYTES + bits * BLOCK / 8);
}

/* Return a stored block as the functions below read it. An int1 block is expanded into `spare`. */
INLINE const uint8_t *opened(int encoding, const uint8_t *block, Expanded *spare) {
    if (encoding != INT1) return block;
    expand_signs(block, spare);
    return (const uint8_t *)spare;
}

INLINE double scale_of(const uint8_t *block) {
    float scale;
    __builtin_memcpy(&scale, block, sizeof scale);
    return scale;
}

/* Check that no code reaches `limit` with this scale, which must also be finite. */
INLINE bool is_safe(int encoding, double scale, double limit) {
    return __builtin_fabs(scale) * (encoding == INT8 ? 128 : encoding == INT4 ? 8 : BLOCK) < limit;
}

/* Return code i of a block. */
INLINE double code(int encoding, const uint8_t *block, size_t i) {
    if (encoding == INT1) return ((const Expanded *)block)->codes[i];
    if (encoding == INT8) return (int8_t)block[SCALE_BYTES + i];
    return ((block[SCALE_BYTES + i / 2] >> i % 2 * 4 & 15) ^ 8) - 8;
}

INLINE f64x4 widen_codes(const int16_t *from) {
#if defined(__x86_64__)
    int64_t word;
    __builtin_memcpy(&word, from, sizeof word);
    return (f64x4)_mm256_cvtepi32_pd(_mm_cvtepi16_epi32(_mm_cvtsi64_si128(word)));
#else
    return to_f64((f32x4)vcvtq_f32_s32(vmovl_s16(vld1_s16(from))));
#endif
}

/* Return vector v of the STEP codes from code i of a block on. i must be a multiple of STEP. */
INLINE f64x4 codes(int encoding, const uint8_t *block, size_t i, size_t v) {
    if (encoding == INT1) return widen_codes(((const Expanded *)block)->codes + i + LANES * v);
    const uint8_t *data = block + SCALE_BYTES + (encoding == INT8 ? i + 4 * v : i / 2 + v / 2 * 4);
    uint32_t word;
    __builtin_memcpy(&word, data, sizeof word);
    u32x4 words = {word, word, word, word};
    u32x4 shifts = v % 2 ? (u32x4){12, 8, 4, 0} : (u32x4){28, 24, 20, 16};
#if defined(__x86_64__)
    __m128i bytes = _mm_cvtepi8_epi32(_mm_cvtsi32_si128((int)word));
    __m128i nibbles = (__m128i)((i32x4)(words << shifts) >> 28);
    return (f64x4)_mm256_cvtepi32_pd(encoding == INT8 ? bytes : nibbles);
#else
    i32x4 bytes = (i32x4)(words << (u32x4){24, 16, 8, 0}) >> 24;
    i32x4 nibbles = (i32x4)(words << shifts) >> 28;
    return to_f64(__builtin_convertvector(encoding == INT8 ? bytes : nibbles, f32x4));
#endif
}

INLINE size_t decode_floats(int dtype, const uint8_t *data, size_t first, size_t count, double limit,
                            double *out) {
    size_t done = 0;
    for (; done + LANES <= count; done += LANES) {
        f64x4 x = widen(dtype, data, first + done);
        if (any(beyond(x, limit))) return done;
        store(out + done, x);
    }
    for (; done < count; done++) {
        double x = widen_one(dtype, data, first + done);
        if (any(beyond(splat(x), limit))) break;
        out[done] = x;
    }
    return done;
}

INLINE size_t decode_codes(int encoding, const uint8_t *data, size_t first, size_t count,
                           double limit, double *out) {
    size_t done = 0;
    while (done < count) {
        Expanded spare;
        const uint8_t *block = opened(encoding, data + block_of(encoding, first + done), &spare);
        double scale = scale_of(block);
        if (!is_safe(encoding, scale, limit)) break;
        size_t i = (first + done) % BLOCK, end = least(BLOCK, i + count - done);
        while (i < end) {
            if (i % STEP || i + STEP > end) {
                out[done++] = code(encoding, block, i++) * scale;
                continue;
            }
            for (size_t v = 0; v < VECTORS; v++)
                store(out + done + v * LANES, codes(encoding, block, i, v) * splat(scale));
            i += STEP, done += STEP;
        }
    }
    return done;
}

/* Decode `count` elements of `data`, from element `first` on, into `out`. */
EXPORT size_t gs_decode(int encoding, const uint8_t *data, size_t first, size_t count, double limit,
                        double *out) {
    return FOR_ENCODING(encoding, decode_floats, decode_codes, data, first, count, limit, out);
}

INLINE size_t apply(int dtype, int encoding, const uint8_t *data, const uint8_t *base,
                    uint8_t *model, size_t count) {
    size_t at = 0;
    for (; at + BLOCK <= count; at += BLOCK) {
        Expanded spare;
        const uint8_t *block = opened(encoding, data + block_of(encoding, at), &spare);
        f64x4 scale = splat(scale_of(block));
        i64x4 bad = {0};
        for (size_t i = 0; i < BLOCK; i += STEP)
            for (size_t v = 0; v < VECTORS; v++) {
                size_t here = at + i + v * LANES;
                f64x4 sum = widen(dtype, base, here) + codes(encoding, block, i, v) * scale;
                bad |= non_finite(sum);
                narrow(dtype, model, here, sum);
            }
        if (any(bad)) break;
    }
    return at;
}

/* Add whole blocks of a patch to `base`, and round once, as in model_files/patching.py. */
EXPORT size_t gs_apply_patch(int dtype, int encoding, const uint8_t *data, const uint8_t *base,
                             uint8_t *model, size_t count) {
    if (encoding == INT1) return FOR_DTYPE(dtype, apply, INT1, data, base, model, count);
    return encoding == INT8 ? FOR_DTYPE(dtype, apply, INT8, data, base, model, count)
                            : FOR_DTYPE(dtype, apply, INT4, data, base, model, count);
}

/* The updates of one pass. `offset` is the byte of each row at which the data starts. */
typedef struct {
    const uint8_t *const *rows;
    const double *weights;
    size_t sources, offset;
    double limit;
    int is_first;
} Group;

/* As in mean.c, the sums start from -0.0, and a non-finite earlier sum stops the kernel. */
INLINE size_t add_floats(int dtype, Group group, size_t first, size_t count, double *sums) {
    size_t done = 0;
    for (; done + LANES <= count; done += LANES) {
        f64x4 sum = group.is_first ? splat(-0.0) : load(sums + done);
        i64x4 unusual = {0};
        for (size_t s = 0; s < group.sources; s++) {
            f64x4 x = widen(dtype, group.rows[s] + group.offset, first + done);
            unusual |= beyond(x, group.limit);
            sum += x * splat(group.weights[s]);
        }
        if (any(unusual | non_finite(sum))) return done;
        store(sums + done, sum);
    }
    for (; done < count; done++) {
        double sum = group.is_first ? -0.0 : sums[done];
        for (size_t s = 0; s < group.sources; s++) {
            double x = widen_one(dtype, group.rows[s] + group.offset, first + done);
            if (any(beyond(splat(x), group.limit))) return done;
            sum += x * group.weights[s];
        }
        if (any(non_finite(splat(sum)))) break;
        sums[done] = sum;
    }
    return done;
}

INLINE size_t add_codes(int encoding, Group group, size_t first, size_t count, double *sums) {
    /* code * scale is exact. So is scale * weight for a weight of at most 29 significant bits, and
     * then either order rounds the same product once. Clipping factors have more bits. */
    double scales[MAX_ROWS], weights[MAX_ROWS];
    int is_merged = 1;
    for (size_t s = 0; s < group.sources; s++) {
        double weight = group.weights[s];
        is_merged &= weight >= 1.0 && weight < 0x1p29 && weight == (int32_t)weight;
    }
    for (size_t s = 0; s < group.sources; s++) weights[s] = is_merged ? 1.0 : group.weights[s];
    size_t done = 0;
    while (done < count) {
        size_t offset = group.offset + block_of(encoding, first + done);
        const uint8_t *blocks[MAX_ROWS];
        Expanded spares[MAX_ROWS];
        for (size_t s = 0; s < group.sources; s++) {
            blocks[s] = opened(encoding, group.rows[s] + offset, spares + s);
            scales[s] = scale_of(blocks[s]);
            if (!is_safe(encoding, scales[s], group.limit)) return done;
            if (is_merged) scales[s] *= group.weights[s];
        }
        size_t i = (first + done) % BLOCK, end = least(BLOCK, i + count - done);
        while (i < end) {
            if (i % STEP || i + STEP > end) {
                double sum = group.is_first ? -0.0 : sums[done];
                for (size_t s = 0; s < group.sources; s++)
                    sum += code(encoding, blocks[s], i) * scales[s] * weights[s];
                if (any(non_finite(splat(sum)))) return done;
                sums[done++] = sum, i++;
                continue;
            }
            /* The sums exceed the cache, and a step is too long for the CPU to load them early. */
            for (size_t v = 0; done + AHEAD + STEP <= count && v < VECTORS; v += 2)
                __builtin_prefetch(sums + done + AHEAD + v * LANES, 1);
            f64x4 sum[VECTORS];
            for (size_t v = 0; v < VECTORS; v++)
                sum[v] = group.is_first ? splat(-0.0) : load(sums + done + v * LANES);
            for (size_t s = 0; is_merged && s < group.sources; s++)
                for (size_t v = 0; v < VECTORS; v++)
                    sum[v] += codes(encoding, blocks[s], i, v) * scales[s];
            for (size_t s = 0; !is_merged && s < group.sources; s++)
                for (size_t v = 0; v < VECTORS; v++)
                    sum[v] += codes(encoding, blocks[s], i, v) * scales[s] * weights[s];
            f64x4 all = ((sum[0] + sum[1]) + (sum[2] + sum[3])) + ((sum[4] + sum[5]) + (sum[6] + sum[7]));
            if (any(non_finite(all))) return done;
            for (size_t v = 0; v < VECTORS; v++) store(sums + done + v * LANES, sum[v]);
            i += STEP, done += STEP;
        }
    }
    return done;
}

/* Add `weights[s]` times the decoded elements of `rows[s]` to `sums`, in source order. */
EXPORT size_t gs_decode_add(int encoding, const uint8_t *const *rows, const double *weights,
                            size_t sources, size_t offset, size_t first, size_t count, double limit,
                            double *sums, int is_first) {
    if (sources > MAX_ROWS) return 0;
    Group group = {rows, weights, sources, offset, limit, is_first};
    return FOR_ENCODING(encoding, add_floats, add_codes, group, first, count, sums);
}
