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
#define ARRANGES_INT16
#include "neon.h"

/* Cortex-A76 has one pipe for SMLAL, with 4 products per instruction, and two for SDOT, with 16. So INT16 codes are
   split into signed bytes, 256 high + low, and multiplied by four SDOTs. Every 16 codes become 16 high bytes followed
   by 16 low bytes. */
INLINE int8x16_t find_high_bytes(int8x16_t high, int8x16_t low) { return vsubq_s8(high, vshrq_n_s8(low, 7)); }

INLINE void store_codes(int precision, char *codes, const Ints *values) {
    int8x16_t halves[2];
    UNROLLED(i, 2) halves[i] = (int8x16_t)vuzp1q_s16((int16x8_t)values[2 * i], (int16x8_t)values[2 * i + 1]);
    int8x16_t low = vuzp1q_s8(halves[0], halves[1]);
    if (precision == INT16) vst1q_s8((int8_t *)codes, find_high_bytes(vuzp2q_s8(halves[0], halves[1]), low));
    vst1q_s8((int8_t *)codes + (precision == INT16 ? 16 : 0), low);
}

/* Split a panel of packed INT16 weights in the same way. `to` may equal `from`. */
FUNCTION void arrange_panel(const char *from, char *to, int bytes) {
    for (ptrdiff_t at = 0; at < PANEL * bytes; at += 32 * PANEL)
        UNROLLED(j, PANEL_VECTORS) {
            int8x16_t w[8];
            UNROLLED(i, 8) w[i] = vld1q_s8((const int8_t *)from + at + 64 * i + 16 * j);
            UNROLLED(i, 4) {
                static const uint8_t order[] = {0, 2, 16, 18, 4, 6, 20, 22, 8, 10, 24, 26, 12, 14, 28, 30};
                int8x16x2_t words = {{w[2 * i], w[2 * i + 1]}};
                int8x16_t low = vqtbl2q_s8(words, vld1q_u8(order)), high = vqtbl2q_s8(words, vld1q_u8(order) + 1);
                vst1q_s8((int8_t *)to + at + 64 * i + 16 * j, find_high_bytes(high, low));
                vst1q_s8((int8_t *)to + at + 64 * (i + 4) + 16 * j, low);
            }
        }
}

/* The assembly keeps GCC from copying sums between registers. This is a macro because the lane must be a literal. */
#define ADD_WORD(lane)                                                                                       \
    UNROLLED(j, PANEL_VECTORS) {                                                                             \
        int8x16_t w = vld1q_s8((const int8_t *)panel + 4 * PANEL * lane + 16 * j);                           \
        UNROLLED(r, TILE_ROWS) {                                                                             \
            Words sum = sums[r][j];                                                                          \
            __asm__ volatile("sdot %0.4s, %1.16b, %2.4b[" #lane "]" : "+w"(sum) : "w"(w), "w"(a[r]));        \
            sums[r][j] = sum;                                                                                \
        }                                                                                                    \
    }

/* Multiply 16 bytes out of every `step`. */
INLINE void dot_bytes(const char *rows, ptrdiff_t stride, const char *panel, int bytes, int step, int is_crossed,
                      IntegerTile sums) {
    ptrdiff_t at = 0;
    do {
        int8x16_t a[TILE_ROWS];
        UNROLLED(r, TILE_ROWS) a[r] = vld1q_s8((const int8_t *)rows + r * stride + (is_crossed ? at ^ 16 : at));
        ADD_WORD(0)
        ADD_WORD(1)
        ADD_WORD(2)
        ADD_WORD(3)
        panel += step * PANEL;
    } while ((at += step) < bytes);
}

INLINE void dot_int8(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    dot_bytes(rows, stride, panel, bytes, 16, 0, sums);
}

/* Horner's rule, which is exact modulo 2^32. `sums` must start at zero. */
INLINE void dot_int16(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    dot_bytes(rows, stride, panel, bytes, 32, 0, sums);
    UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS) sums[r][j] <<= 8;
    dot_bytes(rows, stride, panel, bytes, 16, 1, sums);
    UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS) sums[r][j] <<= 8;
    dot_bytes(rows + 16, stride, panel + 16 * PANEL, bytes, 32, 0, sums);
}

INLINE void dot(int precision, int n, const char *rows, ptrdiff_t stride, const char *panel, ptrdiff_t gap, int bytes,
                IntegerTile sums) {
    if (precision == INT8) dot_int8(rows, stride, panel, bytes, sums);
    else dot_int16(rows, stride, panel, bytes, sums);
}

#include "operations.h"

const Kernel kernel_dotprod = {transform, linear, attend, resample};

#endif
