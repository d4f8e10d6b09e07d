/* Detects which kernels this CPU can run. */

#include "kernel.h"

#if defined __aarch64__ && defined __linux__
#include <sys/auxv.h>
#endif

const Kernel *supported_kernel(int index) {
    const Kernel *kernels[3];
    int count = 0;
#if defined __x86_64__
    if (__builtin_cpu_supports("avx2")) kernels[count++] = &kernel_avx2;
#elif defined __aarch64__
#if defined __ARM_FEATURE_DOTPROD
    kernels[count++] = &kernel_dotprod;
#elif defined HWCAP_ASIMDDP
    if (getauxval(AT_HWCAP) & HWCAP_ASIMDDP) kernels[count++] = &kernel_dotprod;
#endif
    kernels[count++] = &kernel_neon;
#endif
    kernels[count++] = &kernel_portable;
    return index >= 0 && index < count ? kernels[index] : NULL;
}
