/* The kernel for 64-bit Arm without the dot product extension, such as the Raspberry Pi 4. */

#ifdef __aarch64__

#define TARGET
#define HAS_EXCESS 1
#define IS_WINOGRAD 1
#include "neon.h"

INLINE void store_codes(int precision, char *codes, const Ints *values) {
    UNROLLED(i, 2) {
        int16x8_t shorts = vmovn_high_s32(vmovn_s32(values[2 * i]), values[2 * i + 1]);
        if (precision == INT16) vst1q_s16((int16_t *)codes + 8 * i, shorts);
        else vst1_s8((int8_t *)codes + 8 * i, vmovn_s16(shorts));
    }
}

/* Add the products of eight pairs to two partial sums for each of four outputs. */
INLINE void add_products(int32x4_t *halves, int16x8_t x, int16x8_t y) {
    int32x4_t low = halves[0], high = halves[1];
    __asm__ volatile("smlal %0.4s, %2.4h, %3.4h\n\tsmlal2 %1.4s, %2.8h, %3.8h" : "+w"(low), "+w"(high) : "w"(x), "w"(y));
    halves[0] = low, halves[1] = high;
}

/* Only one of two pipes multiplies, so Winograd's inner product (see `x86.h`) moves half the work to the other. */
INLINE void dot_int16(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    UNROLLED(pair, TILE_ROWS / 2) {
        int32x4_t halves[2][PANEL_VECTORS][2] = {{{{0}}}};
        const char *row = rows + 2 * pair * stride, *end = row + bytes, *w = panel;
        do {
            int16x8_t a[2][2];
            UNROLLED(r, 2) UNROLLED(k, 2) a[r][k] = (int16x8_t)broadcast_word(row + r * stride + 4 * k);
            UNROLLED(j, PANEL_VECTORS) {
                int16x8_t w0 = (int16x8_t)load(w + 16 * j), w1 = (int16x8_t)load(w + 64 + 16 * j);
                UNROLLED(r, 2) add_products(halves[r][j], vaddq_s16(a[r][0], w1), vaddq_s16(a[r][1], w0));
            }
            w += 8 * PANEL;
        } while ((row += 8) < end);
        UNROLLED(r, 2) UNROLLED(j, PANEL_VECTORS) sums[2 * pair + r][j] += (Words)vpaddq_s32(halves[r][j][0], halves[r][j][1]);
    }
}

INLINE uint32_t measure_row_excess(int precision, const char *codes, int bytes) {
    int32x4_t halves[2] = {{0}};
    for (int at = 0; at < bytes && precision == INT16; at += 32) {
        int32x4x2_t words = vld2q_s32((const int32_t *)(codes + at));
        add_products(halves, (int16x8_t)words.val[0], (int16x8_t)words.val[1]);
    }
    return vaddvq_u32((Words)halves[0] + (Words)halves[1]);
}

INLINE void measure_panel_excess(int precision, const char *panel, int bytes, Words *excess) {
    int32x4_t halves[PANEL_VECTORS][2] = {{{0}}};
    for (const char *w = panel; w < panel + PANEL * bytes && precision == INT16; w += 8 * PANEL)
        UNROLLED(j, PANEL_VECTORS) add_products(halves[j], (int16x8_t)load(w + 16 * j), (int16x8_t)load(w + 64 + 16 * j));
    UNROLLED(j, PANEL_VECTORS) excess[j] = (Words)vpaddq_s32(halves[j][0], halves[j][1]);
}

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

INLINE void dot(int precision, int n, const char *rows, ptrdiff_t stride, const char *panel, ptrdiff_t gap, int bytes,
                IntegerTile sums) {
    if (precision == INT8) dot_int8(rows, stride, panel, bytes, sums);
    else dot_int16(rows, stride, panel, bytes, sums);
}

#include "operations.h"

const Kernel kernel_neon = {transform, linear, attend, resample};

#endif
