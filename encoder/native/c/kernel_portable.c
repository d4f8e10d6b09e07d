/* The kernel for any CPU. It shows most plainly what the other kernels compute. */

#define LANES 4
#define TARGET
#include "vectors.h"

INLINE Floats choose(Ints mask, Floats a, Floats b) { return (Floats)((mask & (Ints)a) | (~mask & (Ints)b)); }
INLINE Floats maximum(Floats a, Floats b) { return choose(a > b, a, b); }
INLINE Floats minimum(Floats a, Floats b) { return choose(a < b, a, b); }

/* Store PANEL integers, which are within the precision's range, as codes. */
INLINE void store_codes(int precision, char *codes, const Ints *values) {
    for (int i = 0; i < PANEL; i++) {
        if (precision == INT8) ((int8_t *)codes)[i] = (int8_t)values[i / LANES][i % LANES];
        else ((int16_t *)codes)[i] = (int16_t)values[i / LANES][i % LANES];
    }
}

/* Add the dot products of TILE_ROWS rows with the panel's outputs to `sums`. `bytes` is a multiple of 16. */
INLINE void dot_int8(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    for (int r = 0; r < TILE_ROWS; r++) {
        uint32_t partial[4 * PANEL] = {0};
        for (int at = 0; at < bytes; at += 4) {
            const int8_t *a = (const int8_t *)(rows + r * stride + at), *w = (const int8_t *)(panel + PANEL * at);
            int8_t repeated[4 * PANEL]; /* With equal layouts, compilers vectorize the product. */
            UNROLLED(j, PANEL) memcpy(repeated + 4 * j, a, 4);
            for (int i = 0; i < 4 * PANEL; i++) partial[i] += repeated[i] * w[i];
        }
        for (int i = 0; i < 4 * PANEL; i++) sums[r][i / 4 / LANES][i / 4 % LANES] += partial[i];
    }
}

INLINE void dot_int16(const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    for (int r = 0; r < TILE_ROWS; r++) {
        uint32_t partial[2 * PANEL] = {0};
        for (int at = 0; at < bytes; at += 4) {
            const int16_t *a = (const int16_t *)(rows + r * stride + at), *w = (const int16_t *)(panel + PANEL * at);
            int16_t repeated[2 * PANEL];
            UNROLLED(j, PANEL) memcpy(repeated + 2 * j, a, 4);
            for (int i = 0; i < 2 * PANEL; i++) partial[i] += repeated[i] * w[i];
        }
        for (int i = 0; i < 2 * PANEL; i++) sums[r][i / 2 / LANES][i / 2 % LANES] += partial[i];
    }
}

/* Multiply by `n` panels that are `gap` bytes apart. Only kernels that define TILE_PANELS get more than one. */
INLINE void dot(int precision, int n, const char *rows, ptrdiff_t stride, const char *panel, ptrdiff_t gap, int bytes,
                IntegerTile sums) {
    if (precision == INT8) dot_int8(rows, stride, panel, bytes, sums);
    else dot_int16(rows, stride, panel, bytes, sums);
}

#include "operations.h"

const Kernel kernel_portable = {transform, linear, attend, resample};
