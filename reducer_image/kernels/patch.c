/* The model, residual and quantized blocks of a patched step, as defined in methods/folds/step.py,
 * and a client's quantized delta, as defined in model_files/deltas.py.
 *
 * Each completes whole blocks, stops at the first one with a value that is not finite, and returns the
 * number of elements that it completed. numpy takes over there and rewrites that block.
 */
#include "signs.h"
#include "vector.h"

constexpr int INT8_MAX_CODE = 127;
constexpr int INT1_MAX_CODE = 1;

static const double INT1_FEEDBACK = 0.25;

typedef int32_t codes_x4 __attribute__((vector_size(16)));

INLINE f64x4 choose(i64x4 mask, f64x4 a, f64x4 b) {
    return (f64x4)(((i64x4)a & mask) | ((i64x4)b & ~mask));
}

INLINE f64x4 larger(f64x4 a, f64x4 b) { return choose((i64x4)(a > b), a, b); }

INLINE f64x4 smaller(f64x4 a, f64x4 b) { return choose((i64x4)(a < b), a, b); }

INLINE double largest_magnitude(const double *values) {
    f64x4 found[4] = {splat(0.0), splat(0.0), splat(0.0), splat(0.0)};
    for (size_t i = 0; i < BLOCK; i += 4 * LANES)
        for (size_t v = 0; v < 4; v++)
            found[v] = larger((f64x4)((i64x4)load(values + i + v * LANES) & INT64_MAX), found[v]);
    f64x4 all = larger(larger(found[0], found[1]), larger(found[2], found[3]));
    return larger(larger(splat(all[0]), splat(all[1])), larger(splat(all[2]), splat(all[3])))[0];
}

INLINE size_t block_bytes_of(int max_code) {
    size_t bits = max_code == INT8_MAX_CODE ? 8 : max_code == INT1_MAX_CODE ? 1 : 4;
    return SCALE_BYTES + bits * BLOCK / 8;
}

INLINE void quantize_signs(const double *values, uint8_t *block, double *decoded) {
    encode_signs(values, largest_magnitude(values), block);
    if (!decoded) return;
    Expanded expanded;
    expand_signs(block, &expanded);
    for (size_t i = 0; i < BLOCK; i++) decoded[i] = expanded.codes[i] * (double)expanded.scale;
}

/* Write the block of finite `values`, and store the values that it decodes to in `decoded`, unless
 * that is null. If the scale overflows, none of those is finite. */
INLINE void quantize(int max_code, const double *values, uint8_t *block, double *decoded) {
    if (max_code == INT1_MAX_CODE) {
        quantize_signs(values, block, decoded);
        return;
    }
    float scale = (float)(largest_magnitude(values) / max_code);
    /* A scale of 0 means that all values are below 2^-142, so dividing by 1 gives codes of 0. */
    f64x4 divisor = splat(scale == 0 ? 1.0 : scale), limit = splat(max_code);
    /* Adding and subtracting this rounds to an integer, ties to even, and never gives -0.0. */
    f64x4 shift = splat(0x1.8p52);
    int32_t codes[BLOCK];
    for (size_t i = 0; i < BLOCK; i += LANES) {
        f64x4 code = (larger(smaller(load(values + i) / divisor, limit), -limit) + shift) - shift;
        codes_x4 integers = __builtin_convertvector(code, codes_x4);
        __builtin_memcpy(codes + i, &integers, sizeof integers);
        if (decoded) store(decoded + i, code * splat(scale));
    }
    __builtin_memcpy(block, &scale, SCALE_BYTES);
    uint8_t *packed = block + SCALE_BYTES;
    if (max_code == INT8_MAX_CODE)
        for (size_t i = 0; i < BLOCK; i++) packed[i] = (uint8_t)codes[i];
    else
        for (size_t i = 0; i < BLOCK / 2; i++)
            packed[i] = (uint8_t)((codes[2 * i] & 15) | (codes[2 * i + 1] & 15) << 4);
}

INLINE size_t patch(int dtype, int max_code, const double *steps, const uint8_t *base,
                    const uint8_t *old, uint8_t *model, uint8_t *residuals, uint8_t *blocks,
                    size_t count) {
    size_t block_bytes = block_bytes_of(max_code);
    bool is_damped = max_code == INT1_MAX_CODE && old;
    size_t at = 0;
    for (; at + BLOCK <= count; at += BLOCK) {
        double wanted[BLOCK], damped[BLOCK], decoded[BLOCK];
        i64x4 bad = {0};
        for (size_t i = 0; i < BLOCK; i += LANES) {
            f64x4 t = load(steps + at + i) + (old ? widen(F32, old, at + i) : splat(0.0));
            bad |= non_finite(t);
            store(wanted + i, t);
        }
        if (any(bad)) break;
        for (size_t i = 0; is_damped && i < BLOCK; i += LANES)
            store(damped + i, load(steps + at + i) + widen(F32, old, at + i) * INT1_FEEDBACK);
        const double *input = is_damped ? damped : wanted;
        if (max_code) quantize(max_code, input, blocks + at / BLOCK * block_bytes, decoded);
        const double *sent = max_code ? decoded : wanted;
        for (size_t i = 0; i < BLOCK; i += LANES) {
            f64x4 before = widen(dtype, base, at + i), sum = before + load(sent + i);
            narrow(dtype, model, at + i, sum);
            f32x4 residual = to_f32(load(wanted + i) - (widen(dtype, model, at + i) - before));
            if (residuals) __builtin_memcpy(residuals + 4 * (at + i), &residual, sizeof residual);
            /* A sum that rounds to infinity makes the residual infinite. */
            bad |= non_finite(sum) | non_finite(to_f64(residual));
        }
        if (any(bad)) break;
    }
    return at;
}

/* Add `steps` and the `old` residuals to `base`. `old` and `residuals` may be null. `max_code` is
 * 127, 7 or 1, or 0 to skip the quantization and leave `blocks` unused. */
EXPORT size_t gs_patch_step(int dtype, int max_code, const double *steps, const uint8_t *base,
                            const uint8_t *old, uint8_t *model, uint8_t *residuals,
                            uint8_t *blocks, size_t count) {
    return FOR_DTYPE(dtype, patch, max_code, steps, base, old, model, residuals, blocks, count);
}

INLINE size_t delta(int dtype, int base_dtype, int max_code, const uint8_t *values,
                    const uint8_t *base, const uint8_t *old, double limit, uint8_t *residuals,
                    uint8_t *blocks, size_t count) {
    size_t block_bytes = block_bytes_of(max_code);
    size_t at = 0;
    for (; at + BLOCK <= count; at += BLOCK) {
        double wanted[BLOCK], decoded[BLOCK];
        i64x4 bad = {0};
        for (size_t i = 0; i < BLOCK; i += LANES) {
            f64x4 t = widen(dtype, values, at + i);
            if (base) t -= widen(base_dtype, base, at + i);
            if (old) t += widen(F32, old, at + i); /* adding zeros instead would change -0.0 */
            bad |= beyond(t, limit);
            store(wanted + i, t);
        }
        if (any(bad)) break;
        quantize(max_code, wanted, blocks + at / BLOCK * block_bytes, residuals ? decoded : nullptr);
        for (size_t i = 0; residuals && i < BLOCK; i += LANES)
            narrow(F32, residuals, at + i, load(wanted + i) - load(decoded + i));
    }
    return at;
}

/* Quantize `values - base + old`, of which the last two may be null, like `residuals`. It also stops
 * at a magnitude that reaches `limit`, which must be within the range of float32. */
EXPORT size_t gs_quantize_delta(int dtype, int base_dtype, int max_code, const uint8_t *values,
                                const uint8_t *base, const uint8_t *old, double limit,
                                uint8_t *residuals, uint8_t *blocks, size_t count) {
    return FOR_DTYPE(dtype, delta, base_dtype, max_code, values, base, old, limit, residuals, blocks,
                     count);
}
