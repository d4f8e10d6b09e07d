/* The kernel for x86-64 without AVX2, such as Celerons and most virtual CPU types. */

#ifdef __x86_64__

#define LANES 4
#define TARGET __attribute__((target("ssse3")))
#include "x86.h"

const Kernel kernel_ssse3 = {transform, linear, attend, resample};

#endif
