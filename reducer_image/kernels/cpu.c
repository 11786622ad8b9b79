/* Tell the loader whether this library may be used.
 *
 * This is the only file compiled without AVX2, so it runs on any CPU of its architecture.
 */

/* Identifies the sources. It is text, so that it can be found in a library for another CPU too. */
const char gs_source_stamp[] = GS_SOURCE_STAMP;

#if defined(__x86_64__)
#include <cpuid.h>

/* Return whether the CPU has AVX2 and F16C, and the operating system saves their registers. */
int gs_cpu_supported(void) {
    const unsigned features = bit_OSXSAVE | bit_AVX | bit_F16C;
    const unsigned xmm_and_ymm_state = 0x6;
    unsigned eax, ebx, ecx, edx;

    if (!__get_cpuid(1, &eax, &ebx, &ecx, &edx) || (ecx & features) != features) return 0;
    __asm__ volatile("xgetbv" : "=a"(eax), "=d"(edx) : "c"(0));
    if ((eax & xmm_and_ymm_state) != xmm_and_ymm_state) return 0;
    return __get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx) && (ebx & bit_AVX2);
}

#elif defined(__aarch64__)

/* The Linux ABI for arm64 requires NEON. */
int gs_cpu_supported(void) { return 1; }

#else
#error "The kernels support only x86-64 and arm64."
#endif
