/* MD5 (RFC 1321) of eight messages at once, one per vector lane.
 *
 * Each step of MD5 needs the previous one, so only independent messages, such as the parts of an
 * upload, can share instructions. Both architectures are little-endian, as MD5's words are.
 */
#include <stddef.h>
#include <stdint.h>

#define MESSAGES 8

typedef uint32_t words __attribute__((vector_size(4 * MESSAGES), aligned(4)));

/* floor(2^32 * |sin(step + 1)|) */
static const uint32_t SINES[64] = {
    0xd76aa478, 0xe8c7b756, 0x242070db, 0xc1bdceee, 0xf57c0faf, 0x4787c62a, 0xa8304613, 0xfd469501,
    0x698098d8, 0x8b44f7af, 0xffff5bb1, 0x895cd7be, 0x6b901122, 0xfd987193, 0xa679438e, 0x49b40821,
    0xf61e2562, 0xc040b340, 0x265e5a51, 0xe9b6c7aa, 0xd62f105d, 0x02441453, 0xd8a1e681, 0xe7d3fbc8,
    0x21e1cde6, 0xc33707d6, 0xf4d50d87, 0x455a14ed, 0xa9e3e905, 0xfcefa3f8, 0x676f02d9, 0x8d2a4c8a,
    0xfffa3942, 0x8771f681, 0x6d9d6122, 0xfde5380c, 0xa4beea44, 0x4bdecfa9, 0xf6bb4b60, 0xbebfbc70,
    0x289b7ec6, 0xeaa127fa, 0xd4ef3085, 0x04881d05, 0xd9d4d039, 0xe6db99e5, 0x1fa27cf8, 0xc4ac5665,
    0xf4292244, 0x432aff97, 0xab9423a7, 0xfc93a039, 0x655b59c3, 0x8f0ccc92, 0xffeff47d, 0x85845dd1,
    0x6fa87e4f, 0xfe2ce6e0, 0xa3014314, 0x4e0811a1, 0xf7537e82, 0xbd3af235, 0x2ad7d2bb, 0xeb86d391,
};
static const int ROTATIONS[4][4] = {{7, 12, 17, 22}, {5, 9, 14, 20}, {4, 11, 16, 23}, {6, 10, 15, 21}};

/* Add `size` bytes of each message, a multiple of 64, to the four state words of its lane. */
void gs_md5(words *state, const uint8_t *const *messages, size_t size) {
    for (size_t at = 0; at < size; at += 64) {
        words block[16], a = state[0], b = state[1], c = state[2], d = state[3];
#pragma GCC unroll 16
        for (int word = 0; word < 16; word++) {
            words gathered = {0};
#pragma GCC unroll 8
            for (int lane = 0; lane < MESSAGES; lane++) {
                uint32_t value;
                __builtin_memcpy(&value, messages[lane] + at + 4 * word, 4);
                gathered[lane] = value;
            }
            block[word] = gathered;
        }
#pragma GCC unroll 64
        for (int step = 0; step < 64; step++) {
            words sum = a + SINES[step];
            switch (step / 16) {
            case 0: sum += block[step] + (d ^ (b & (c ^ d))); break;
            case 1: sum += block[(5 * step + 1) % 16] + (c & ~d) + (b & d); break;
            case 2: sum += block[(3 * step + 5) % 16] + (b ^ (c ^ d)); break;
            default: sum += block[7 * step % 16] + (c ^ (b | ~d));
            }
            int bits = ROTATIONS[step / 16][step % 4];
            a = d, d = c, c = b;
            b += sum << bits | sum >> (32 - bits);
        }
        state[0] += a, state[1] += b, state[2] += c, state[3] += d;
    }
}
