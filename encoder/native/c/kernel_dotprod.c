/* The kernel for 64-bit Arm with the dot product extension, such as the Raspberry Pi 5. */

#ifdef __aarch64__

#if defined __ARM_FEATURE_DOTPROD
#define TARGET
#elif defined __clang__
#define TARGET __attribute__((target("dotprod")))
#else
#pragma GCC target("arch=armv8.2-a+dotprod")
#define TARGET
#endif
#include "neon.h"

/* This is a macro because the lane number must be a literal. */
#define ADD_WORD(lane)                                                                                    \
    UNROLLED(j, PANEL_VECTORS) {                                                                          \
        int8x16_t w = vld1q_s8((const int8_t *)panel + 4 * PANEL * lane + 16 * j);                        \
        UNROLLED(r, TILE_ROWS) sums[r][j] = (Words)vdotq_laneq_s32((int32x4_t)sums[r][j], w, a[r], lane); \
    }

INLINE void dot_int8(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    for (const char *end = rows + bytes; rows < end; rows += 16, panel += 16 * PANEL) {
        int8x16_t a[TILE_ROWS];
        UNROLLED(r, TILE_ROWS) a[r] = vld1q_s8((const int8_t *)rows + r * stride);
        ADD_WORD(0)
        ADD_WORD(1)
        ADD_WORD(2)
        ADD_WORD(3)
    }
}

#include "operations.h"

const Kernel kernel_dotprod = {"neon-dotprod", transform, linear, attend};

#endif
