/* The layout of quantized blocks, and the functions of signs.c. */
#ifndef GS_SIGNS_H
#define GS_SIGNS_H

#include <stdint.h>

#define INTERNAL __attribute__((visibility("hidden")))

constexpr int BLOCK = 256;
constexpr int SCALE_BYTES = 4;

/* An int1 block after its rotation is undone. As in the other encodings, a value is code * scale. */
typedef struct {
    float scale;
    alignas(32) int16_t codes[BLOCK]; /* so that no vector straddles two cache lines */
} Expanded;

/* Write the int1 block of finite `values`, whose largest magnitude is `largest`. */
INTERNAL void encode_signs(const double *values, double largest, uint8_t *block);

INTERNAL void expand_signs(const uint8_t *block, Expanded *out);

#endif
