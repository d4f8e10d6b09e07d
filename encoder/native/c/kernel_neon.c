/* The kernel for 64-bit Arm without the dot product extension, such as the Raspberry Pi 4. */

#ifdef __aarch64__

#define TARGET
#include "neon.h"

/* Add two products in 16 bits before widening them. Both factors are within 127, so this cannot overflow. */
INLINE void dot_int8(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    UNROLLED(j, PANEL_VECTORS) {
        int32x4_t halves[TILE_ROWS][2] = {{{0}}}; /* Two partial sums for each of four outputs. */
        for (ptrdiff_t at = 0; at < bytes; at += 8) {
            UNROLLED(r, TILE_ROWS) {
                int16x8_t low = {0}, high = {0};
                UNROLLED(k, 2) {
                    int8x16_t w = vld1q_s8((const int8_t *)panel + PANEL * (at + 4 * k) + 16 * j);
                    int8x16_t a = (int8x16_t)broadcast_word(rows + r * stride + at + 4 * k);
                    low = k ? vmlal_s8(low, vget_low_s8(w), vget_low_s8(a)) : vmull_s8(vget_low_s8(w), vget_low_s8(a));
                    high = k ? vmlal_high_s8(high, w, a) : vmull_high_s8(w, a);
                }
                halves[r][0] = vpadalq_s16(halves[r][0], low);
                halves[r][1] = vpadalq_s16(halves[r][1], high);
            }
        }
        UNROLLED(r, TILE_ROWS) sums[r][j] += (Words)vpaddq_s32(halves[r][0], halves[r][1]);
    }
}

#include "operations.h"

const Kernel kernel_neon = {"neon", transform, linear, attend};

#endif
