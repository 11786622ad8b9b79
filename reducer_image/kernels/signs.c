/* One block of the int1 encoding, as defined in signs.py. */
#include "signs.h"

#include "vector.h"

/* A block is a square of SIDE vectors with SIDE lanes. */
constexpr int SIDE = 16;
constexpr int MAX_INTEGER = 127;
constexpr int PATTERN_BITS = 0xFF;

typedef int16_t i16x16 __attribute__((vector_size(32)));

static const i16x16 LANE = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
static const i16x16 LANE_BIT = {1,   2,   4,    8,    16,   32,   64,    128,
                                256, 512, 1024, 2048, 4096, 8192, 16384, INT16_MIN};

/* gs_fill_tables computes these once, because looking them up is faster for every block. */
static i16x16 patterns[PATTERN_BITS + 1][SIDE];
/* The transform is linear, so that of a row is the sum of those of its two bytes of signs. */
static i16x16 low_byte_transforms[256];
static i16x16 high_byte_transforms[256];

/* Turn each set bit into -1, and each other into 1. */
INLINE i16x16 signs_of(int16_t bits) { return ((LANE_BIT & bits) == LANE_BIT) | 1; }

INLINE uint16_t negative_lanes(i16x16 x) {
#if defined(__x86_64__)
    __m128i low = _mm256_castsi256_si128((__m256i)x);
    __m128i high = _mm256_extracti128_si256((__m256i)x, 1);
    return (uint16_t)_mm_movemask_epi8(_mm_packs_epi16(low, high));
#else
    i16x16 bits = (x < 0) & LANE_BIT;
    uint16_t all = 0;
    for (int lane = 0; lane < SIDE; lane++) all |= (uint16_t)bits[lane];
    return all;
#endif
}

/* Return output number `index` of SplitMix64 from the seed 0. */
INLINE uint64_t split_mix(uint64_t index) {
    uint64_t word = (index + 1) * 0x9E3779B97F4A7C15;
    word = (word ^ word >> 30) * 0xBF58476D1CE4E5B9;
    word = (word ^ word >> 27) * 0x94D049BB133111EB;
    return word ^ word >> 31;
}

/* Replace each pair of lanes that are `gap` apart by their sum and their difference. */
INLINE i16x16 mix_lanes(i16x16 x, int16_t gap) {
    i16x16 partners = {x[0 ^ gap],  x[1 ^ gap],  x[2 ^ gap],  x[3 ^ gap],
                       x[4 ^ gap],  x[5 ^ gap],  x[6 ^ gap],  x[7 ^ gap],
                       x[8 ^ gap],  x[9 ^ gap],  x[10 ^ gap], x[11 ^ gap],
                       x[12 ^ gap], x[13 ^ gap], x[14 ^ gap], x[15 ^ gap]};
    i16x16 signs = ((LANE & gap) != 0) | 1;
    return partners + x * signs;
}

/* Do the same for pairs of rows. */
INLINE void mix_rows(i16x16 *rows, int gap) {
#pragma GCC unroll 16
    for (int row = 0; row < SIDE; row++) {
        if (row & gap) continue;
        i16x16 difference = rows[row] - rows[row + gap];
        rows[row] += rows[row + gap];
        rows[row + gap] = difference;
    }
}

/* The Hadamard transform of a block is that of each row, followed by that of each column. */
INLINE i16x16 transform_row(i16x16 row) {
    return mix_lanes(mix_lanes(mix_lanes(mix_lanes(row, 1), 2), 4), 8);
}

INLINE void transform_columns(i16x16 *rows) {
    mix_rows(rows, 1);
    mix_rows(rows, 2);
    mix_rows(rows, 4);
    mix_rows(rows, 8);
}

/* The loader calls this before any kernel. A constructor would run before it has checked the CPU. */
EXPORT void gs_fill_tables(void) {
    for (int pattern = 0; pattern <= PATTERN_BITS; pattern++)
        for (int row = 0; row < SIDE; row++) {
            uint64_t word = split_mix(4 * pattern + row / 4);
            patterns[pattern][row] = signs_of((int16_t)(word >> SIDE * (row % 4)));
        }
    for (int byte = 0; byte < 256; byte++) {
        i16x16 signs = signs_of((int16_t)(byte << 8 | byte));
        low_byte_transforms[byte] = transform_row(signs & (LANE < 8));
        high_byte_transforms[byte] = transform_row(signs & (LANE >= 8));
    }
}

INLINE uint32_t bits_of(float x) {
    uint32_t bits;
    __builtin_memcpy(&bits, &x, sizeof bits);
    return bits;
}

void encode_signs(const double *values, double largest, uint8_t *block) {
    if (largest < 0x1p-149) {
        for (int i = 0; i < SCALE_BYTES + BLOCK / 8; i++) block[i] = 0;
        return;
    }
    union {
        int16_t all[BLOCK];
        i16x16 rows[SIDE];
    } integers;
    double factor = MAX_INTEGER / largest;
    /* Adding and subtracting this rounds to an integer, with ties to even. */
    const double shift = 0x1.8p52;
    for (int i = 0; i < BLOCK; i++) integers.all[i] = (int16_t)(values[i] * factor + shift - shift);
    int32_t squares = 0, checksum = 0;
    for (int i = 0; i < BLOCK; i++) {
        squares += integers.all[i] * integers.all[i];
        checksum += integers.all[i] * (int16_t)(2 * i + 1);
    }
    uint32_t pattern = ((uint32_t)checksum + bits_of((float)largest)) * 0x9E3779B1u >> 24;
    for (int row = 0; row < SIDE; row++)
        integers.rows[row] = transform_row(integers.rows[row] * patterns[pattern][row]);
    transform_columns(integers.rows);
    int32_t magnitudes = 0;
    for (int i = 0; i < BLOCK; i++) magnitudes += __builtin_abs(integers.all[i]);
    float scale = (float)(largest / MAX_INTEGER * ((double)squares / magnitudes));
    uint32_t word = ((bits_of(scale) + 0x80) & ~PATTERN_BITS) | pattern;
    __builtin_memcpy(block, &word, SCALE_BYTES);
    for (int row = 0; row < SIDE; row++) {
        uint16_t bits = negative_lanes(integers.rows[row]);
        __builtin_memcpy(block + SCALE_BYTES + 2 * row, &bits, sizeof bits);
    }
}

void expand_signs(const uint8_t *block, Expanded *out) {
    uint32_t word;
    __builtin_memcpy(&word, block, SCALE_BYTES);
    const i16x16 *pattern = patterns[word & PATTERN_BITS];
    word &= ~PATTERN_BITS;
    __builtin_memcpy(&out->scale, &word, SCALE_BYTES);
    const uint8_t *signs = block + SCALE_BYTES;
    i16x16 rows[SIDE];
#pragma GCC unroll 16
    for (int row = 0; row < SIDE; row++)
        rows[row] = low_byte_transforms[signs[2 * row]] + high_byte_transforms[signs[2 * row + 1]];
    transform_columns(rows);
#pragma GCC unroll 16
    for (int row = 0; row < SIDE; row++) {
        i16x16 codes = rows[row] * pattern[row];
        __builtin_memcpy(out->codes + SIDE * row, &codes, sizeof codes);
    }
}
