/* The kernel for x86-64 with AVX2. */

#ifdef __x86_64__

#define LANES 8
#define TARGET __attribute__((target("avx2")))
#include "x86.h"

const Kernel kernel_avx2 = {transform, linear, attend, resample};

#endif
