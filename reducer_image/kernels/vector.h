/* Vector types, and conversions between stored floats and float64, for AVX2 and NEON.
 *
 * Nothing here requires alignment. Pass `dtype` as a constant (see FOR_DTYPE), so that each loop is
 * compiled for one dtype.
 */
#ifndef GS_VECTOR_H
#define GS_VECTOR_H

#include <stddef.h>
#include <stdint.h>

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#else
#error "The kernels support x86-64 and arm64 only."
#endif

#define INLINE static inline __attribute__((always_inline, unused))
#define EXPORT __attribute__((visibility("default")))

/* The bindings pass these codes. */
enum { F16 = 0, BF16 = 1, F32 = 2, F64 = 3 };

/* Evaluate `function(dtype, ...)` with a constant first argument. */
#define FOR_DTYPE(dtype, function, ...)                                                            \
    ((dtype) == F16    ? function(F16, __VA_ARGS__)                                                \
     : (dtype) == BF16 ? function(BF16, __VA_ARGS__)                                               \
     : (dtype) == F32  ? function(F32, __VA_ARGS__)                                                \
                       : function(F64, __VA_ARGS__))

constexpr int LANES = 4;
typedef double f64x4 __attribute__((vector_size(32)));
typedef int64_t i64x4 __attribute__((vector_size(32)));
typedef uint64_t u64x4 __attribute__((vector_size(32)));
typedef float f32x4 __attribute__((vector_size(16)));
typedef uint32_t u32x4 __attribute__((vector_size(16)));
typedef uint16_t u16x4 __attribute__((vector_size(8)));

INLINE size_t width_of(int dtype) { return dtype == F64 ? 8 : dtype == F32 ? 4 : 2; }

INLINE f64x4 splat(double x) { return (f64x4){x, x, x, x}; }

INLINE f64x4 load(const double *from) {
    f64x4 x;
    __builtin_memcpy(&x, from, sizeof x);
    return x;
}

INLINE void store(double *to, f64x4 x) { __builtin_memcpy(to, &x, sizeof x); }

/* Return elements i to i + 3 of F16, BF16 or F32 data as float32. */
INLINE f32x4 load_f32(int dtype, const uint8_t *data, size_t i) {
    if (dtype == F32) {
        f32x4 x;
        __builtin_memcpy(&x, data + 4 * i, sizeof x);
        return x;
    }
    int64_t bits;
    __builtin_memcpy(&bits, data + 2 * i, sizeof bits);
#if defined(__x86_64__)
    __m128i x = _mm_cvtsi64_si128(bits);
    return dtype == F16 ? (f32x4)_mm_cvtph_ps(x) : (f32x4)_mm_unpacklo_epi16(_mm_setzero_si128(), x);
#else
    uint16x4_t x = vcreate_u16((uint64_t)bits);
    return dtype == F16 ? (f32x4)vcvt_f32_f16(vreinterpret_f16_u16(x)) : (f32x4)vshll_n_u16(x, 16);
#endif
}

INLINE f64x4 to_f64(f32x4 x) {
#if defined(__x86_64__)
    return (f64x4)_mm256_cvtps_pd((__m128)x); /* GCC would convert two halves and join them */
#else
    return __builtin_convertvector(x, f64x4);
#endif
}

/* Return elements i to i + 3 as float64. */
INLINE f64x4 widen(int dtype, const uint8_t *data, size_t i) {
    if (dtype != F64) return to_f64(load_f32(dtype, data, i));
    f64x4 x;
    __builtin_memcpy(&x, data + 8 * i, sizeof x);
    return x;
}

/* Return element i as float64. */
INLINE double widen_one(int dtype, const uint8_t *data, size_t i) {
    uint8_t padded[LANES * 8] = {0};
    if (dtype == F64) __builtin_memcpy(padded, data + 8 * i, 8);
    else if (dtype == F32) __builtin_memcpy(padded, data + 4 * i, 4);
    else __builtin_memcpy(padded, data + 2 * i, 2);
    return widen(dtype, padded, 0)[0];
}

INLINE f32x4 to_f32(f64x4 x) {
#if defined(__x86_64__)
    return (f32x4)_mm256_cvtpd_ps((__m256d)x);
#else
    return __builtin_convertvector(x, f32x4);
#endif
}

/* Return the F16 or BF16 values nearest to `x`, which must not be NaN. Ties go to even. */
INLINE uint64_t to_16_bits(int dtype, f64x4 x) {
    /* Keep 12 fraction bits, and set the last if any dropped bit was set ("round to odd"). That
     * decides every tie as `x` does. It is exact in float32 unless the result is 0 or infinite. */
    const uint64_t dropped = ((uint64_t)1 << 40) - 1;
    u64x4 bits = (u64x4)x;
    f32x4 odd = to_f32((f64x4)((bits | ((bits & dropped) + dropped)) & ~dropped));
    u32x4 upper = ((u32x4)odd + 0x7FFF + (((u32x4)odd >> 16) & 1)) >> 16;
#if defined(__x86_64__)
    return (uint64_t)_mm_cvtsi128_si64(dtype == F16
                                           ? _mm_cvtps_ph((__m128)odd, _MM_FROUND_TO_NEAREST_INT)
                                           : _mm_packus_epi32((__m128i)upper, (__m128i)upper));
#else
    uint16x4_t halves = dtype == F16 ? vreinterpret_u16_f16(vcvt_f16_f32((float32x4_t)odd))
                                     : vmovn_u32((uint32x4_t)upper);
    return vget_lane_u64(vreinterpret_u64_u16(halves), 0);
#endif
}

/* Round `x`, which must not be NaN, once to nearest even, into elements i to i + 3. */
INLINE void narrow(int dtype, uint8_t *data, size_t i, f64x4 x) {
    if (dtype == F64) {
        __builtin_memcpy(data + 8 * i, &x, sizeof x);
    } else if (dtype == F32) {
        f32x4 rounded = to_f32(x);
        __builtin_memcpy(data + 4 * i, &rounded, sizeof rounded);
    } else {
        uint64_t rounded = to_16_bits(dtype, x);
        __builtin_memcpy(data + 2 * i, &rounded, sizeof rounded);
    }
}

/* Round `x` as `narrow` does, into element i. */
INLINE void narrow_one(int dtype, uint8_t *data, size_t i, double x) {
    uint8_t padded[LANES * 8];
    narrow(dtype, padded, 0, splat(x));
    if (dtype == F64) __builtin_memcpy(data + 8 * i, padded, 8);
    else if (dtype == F32) __builtin_memcpy(data + 4 * i, padded, 4);
    else __builtin_memcpy(data + 2 * i, padded, 2);
}

/* Return a mask of the lanes that are NaN or infinite. Masks can be joined with `|`. */
INLINE i64x4 non_finite(f64x4 x) {
    f64x4 zero_or_nan = x - x;
    return (i64x4)(zero_or_nan != zero_or_nan);
}

/* Return a mask of the lanes that are NaN or whose magnitude reaches `limit`. */
INLINE i64x4 beyond(f64x4 x, double limit) {
    return ~(i64x4)((f64x4)((i64x4)x & INT64_MAX) < splat(limit));
}

/* Check whether any lane of a mask is set. */
INLINE int any(i64x4 mask) {
#if defined(__x86_64__)
    return _mm256_movemask_pd((__m256d)mask) != 0;
#else
    return (mask[0] | mask[1] | mask[2] | mask[3]) != 0;
#endif
}

#endif
