/* The parts that both 64-bit Arm kernels share. */

#include <arm_neon.h>

#define LANES 4
#include "vectors.h"

INLINE Floats maximum(Floats a, Floats b) { return vmaxq_f32(a, b); }
INLINE Floats minimum(Floats a, Floats b) { return vminq_f32(a, b); }

INLINE void store_codes(int precision, char *codes, const Ints *values) {
    UNROLLED(i, 2) {
        int16x8_t shorts = vmovn_high_s32(vmovn_s32(values[2 * i]), values[2 * i + 1]);
        if (precision == INT16) vst1q_s16((int16_t *)codes + 8 * i, shorts);
        else vst1_s8((int8_t *)codes + 8 * i, vmovn_s16(shorts));
    }
}

INLINE void dot_int16(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    for (const char *end = rows + bytes; rows < end; rows += 4, panel += 4 * PANEL) {
        UNROLLED(half, 2) {
            int16x8x2_t w = vld2q_s16((const int16_t *)(panel + 32 * half)); /* Two inputs of eight outputs. */
            UNROLLED(r, TILE_ROWS) {
                int16x8_t a = (int16x8_t)broadcast_word(rows + r * stride);
                int32x4_t low = vmlal_laneq_s16((int32x4_t)sums[r][2 * half], vget_low_s16(w.val[0]), a, 0);
                int32x4_t high = vmlal_high_laneq_s16((int32x4_t)sums[r][2 * half + 1], w.val[0], a, 0);
                sums[r][2 * half] = (Words)vmlal_laneq_s16(low, vget_low_s16(w.val[1]), a, 1);
                sums[r][2 * half + 1] = (Words)vmlal_high_laneq_s16(high, w.val[1], a, 1);
            }
        }
    }
}
