/* SHA-256 (FIPS 180-4) of eight messages at once, one per vector lane.
 *
 * It is for x86-64 processors without SHA instructions. With those, hashlib is faster, and nearly
 * every arm64 processor has them. https://doi.org/10.6028/NIST.FIPS.180-4
 */
#include <stddef.h>
#include <stdint.h>

#if defined(__x86_64__)
#include <cpuid.h>

#define MESSAGES 8

typedef uint32_t words __attribute__((vector_size(4 * MESSAGES), aligned(4)));
typedef uint8_t bytes __attribute__((vector_size(4 * MESSAGES), aligned(1)));

/* The fractional parts of the cube roots of the first 64 primes. */
static const uint32_t ROOTS[64] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
};

#define ROTATE(x, bits) ((x) >> (bits) | (x) << (32 - (bits)))
#define SWAPPED(at) at + 3, at + 2, at + 1, at

#if defined(__clang__)
#define SHUFFLE(type, x, y, ...) __builtin_shufflevector(x, y, __VA_ARGS__)
#else /* GCC has that function only since version 12 */
#define SHUFFLE(type, x, y, ...) __builtin_shuffle(x, y, (type){__VA_ARGS__})
#endif

/* Load eight big-endian words of each message, so that `out[i]` holds word i of all of them. */
static inline __attribute__((always_inline)) void load(words *out, const uint8_t *const *messages, size_t at) {
#pragma GCC unroll 8
    for (int lane = 0; lane < MESSAGES; lane++) {
        bytes row = *(const bytes *)(messages[lane] + at);
        out[lane] = (words)SHUFFLE(bytes, row, row, SWAPPED(0), SWAPPED(4), SWAPPED(8), SWAPPED(12),
                                   SWAPPED(16), SWAPPED(20), SWAPPED(24), SWAPPED(28));
    }
#pragma GCC unroll 3
    for (int pass = 0; pass < 3; pass++) { /* three perfect shuffles transpose 8 x 8 */
        words mixed[8];
#pragma GCC unroll 4
        for (int i = 0; i < 4; i++) {
            mixed[2 * i] = SHUFFLE(words, out[i], out[i + 4], 0, 8, 1, 9, 2, 10, 3, 11);
            mixed[2 * i + 1] = SHUFFLE(words, out[i], out[i + 4], 4, 12, 5, 13, 6, 14, 7, 15);
        }
#pragma GCC unroll 8
        for (int i = 0; i < 8; i++) out[i] = mixed[i];
    }
}

static inline __attribute__((always_inline)) void add(words *state, const uint8_t *const *messages, size_t size) {
    for (size_t at = 0; at < size; at += 64) {
        words w[16], a = state[0], b = state[1], c = state[2], d = state[3];
        words e = state[4], f = state[5], g = state[6], h = state[7];
        load(w, messages, at);
        load(w + 8, messages, at + 32);
#pragma GCC unroll 64
        for (int step = 0; step < 64; step++) {
            if (step >= 16) {
                words x = w[(step + 1) % 16], y = w[(step + 14) % 16];
                w[step % 16] += (ROTATE(x, 7) ^ ROTATE(x, 18) ^ x >> 3) + w[(step + 9) % 16] +
                                (ROTATE(y, 17) ^ ROTATE(y, 19) ^ y >> 10);
            }
            words first = h + ROOTS[step] + w[step % 16] + (g ^ (e & (f ^ g))) +
                          (ROTATE(e, 6) ^ ROTATE(e, 11) ^ ROTATE(e, 25));
            words second = (ROTATE(a, 2) ^ ROTATE(a, 13) ^ ROTATE(a, 22)) + (b ^ ((a ^ b) & (b ^ c)));
            h = g, g = f, f = e, e = d + first, d = c, c = b, b = a, a = first + second;
        }
        state[0] += a, state[1] += b, state[2] += c, state[3] += d;
        state[4] += e, state[5] += f, state[6] += g, state[7] += h;
    }
}

/* Add `size` bytes of each message, a multiple of 64, to the eight state words of its lane. */
void gs_sha256_avx2(words *state, const uint8_t *const *messages, size_t size) { add(state, messages, size); }

/* The same 256-bit code, with AVX-512's rotations, three-input logic and 32 registers. */
__attribute__((target("avx512f,avx512vl"))) void gs_sha256_avx512(words *state, const uint8_t *const *messages, size_t size) {
    add(state, messages, size);
}

/* Return whether the CPU has SHA instructions, which hashlib then uses. */
int gs_cpu_has_sha(void) {
    unsigned eax, ebx, ecx, edx;
    return __get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx) && (ebx & bit_SHA);
}

/* Return whether the CPU can run gs_sha256_avx512, and the operating system saves its registers. */
int gs_cpu_has_avx512(void) {
    const unsigned features = bit_AVX512F | bit_AVX512VL;
    const unsigned avx512_state = 0xe6;
    unsigned eax, ebx, ecx, edx;

    if (!__get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx) || (ebx & features) != features) return 0;
    __asm__ volatile("xgetbv" : "=a"(eax), "=d"(edx) : "c"(0));
    return (eax & avx512_state) == avx512_state;
}

#endif
